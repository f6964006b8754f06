//! Types that go in and out of the kernel as bytes.

/// Plain old data.
///
/// # Safety
/// The type has no padding, and any bytes are a valid value.
pub unsafe trait Plain: Copy + core::fmt::Debug + Send + Sync + 'static {
    /// The bytes, as the kernel stores them.
    fn as_bytes(&self) -> &[u8] {
        // SAFETY: without padding, all bytes are initialized.
        unsafe { core::slice::from_raw_parts((&raw const *self).cast(), size_of::<Self>()) }
    }

    /// The value at the start of `bytes`; `None` if they are too few.
    fn from_prefix(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..size_of::<Self>())?;
        // SAFETY: the length was checked, and any bytes are a valid value.
        Some(unsafe { bytes.as_ptr().cast::<Self>().read_unaligned() })
    }
}

// SAFETY: it has no bytes.
unsafe impl Plain for () {}
// SAFETY: an integer.
unsafe impl Plain for i32 {}
// SAFETY: an integer.
unsafe impl Plain for u32 {}
// SAFETY: an integer.
unsafe impl Plain for u64 {}

/// Asserts the sizes of types, and marks them as [`Plain`].
macro_rules! layout {
    ($($type:ty = $size:literal),+ $(,)?) => {
        $(
            const _: () = assert!(size_of::<$type>() == $size);
            // SAFETY: the type is `repr(C)` and made of integers and byte arrays. The assertion
            // above and explicit padding leave no undefined byte in it.
            unsafe impl $crate::Plain for $type {}
            // SAFETY: as above.
            #[cfg(feature = "user")]
            unsafe impl aya::Pod for $type {}
        )+
    };
}
pub(crate) use layout;
