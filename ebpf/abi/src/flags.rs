//! Typed flags, and words that different kinds of entries use differently.

/// Defines the flags of one field, with the methods of the `bitflags` crate.
///
/// The type has the layout of its integer, and is valid with any bits. `Debug` and `Display` list
/// the names, as in `PODS | TUNNEL`. Unlike `remove` and `difference`, `!` clears bits that have no
/// name.
macro_rules! flags {
    ($(#[$doc:meta])* pub struct $type:ident: $bits:ty { $($flags:tt)+ }) => {
        $(#[$doc])*
        #[repr(transparent)]
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $type($bits);

        bitflags::bitflags! {
            impl $type: $bits { $($flags)+ }
        }

        impl $type {
            /// These flags if the condition holds, and otherwise none.
            #[inline(always)]
            #[must_use]
            pub const fn when(self, condition: bool) -> Self {
                if condition { self } else { Self(0) }
            }
        }

        impl core::fmt::Display for $type {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                bitflags::parser::to_writer(self, f)
            }
        }

        impl core::fmt::Debug for $type {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                write!(f, "{}({self})", stringify!($type))
            }
        }
    };
}

/// Defines a union of 32-bit members, with a constructor and safe accessors for each.
///
/// The map browser shows the word under the name of the first member. Every member must be valid
/// with any bits.
macro_rules! word_union {
    (
        $(#[$doc:meta])*
        pub union $type:ident {
            $($(#[$about:meta])* $member:ident: $member_type:ty => $new:ident, $get_mut:ident;)+
        }
    ) => {
        $(#[$doc])*
        #[repr(C)]
        #[derive(Clone, Copy)]
        pub union $type {
            $($member: $member_type,)+
            bits: u32,
        }

        impl $type {
            $(
                #[doc = concat!("A word that holds [`Self::", stringify!($member), "`].")]
                #[inline(always)]
                pub const fn $new($member: $member_type) -> Self {
                    const { assert!(size_of::<$member_type>() == size_of::<u32>()) };
                    Self { $member }
                }

                $(#[$about])*
                #[inline(always)]
                pub const fn $member(self) -> $member_type {
                    // SAFETY: all members fill the word, and are valid with any bits.
                    unsafe { self.$member }
                }

                #[doc = concat!("Mutable access to [`Self::", stringify!($member), "`].")]
                #[inline(always)]
                pub const fn $get_mut(&mut self) -> &mut $member_type {
                    // SAFETY: as above.
                    unsafe { &mut self.$member }
                }
            )+

            #[inline(always)]
            const fn bits(self) -> u32 {
                // SAFETY: as above.
                unsafe { self.bits }
            }
        }

        impl Default for $type {
            #[inline(always)]
            fn default() -> Self {
                Self { bits: 0 }
            }
        }

        impl PartialEq for $type {
            #[inline(always)]
            fn eq(&self, other: &Self) -> bool {
                self.bits() == other.bits()
            }
        }

        impl Eq for $type {}

        impl core::fmt::Debug for $type {
            fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                write!(f, "{}({:#x})", stringify!($type), self.bits())
            }
        }
    };
}

pub(crate) use {flags, word_union};
