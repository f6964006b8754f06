//! The sequence from which a node takes the ids of one kind (ADR 366).

/// Allocates ids in increasing order, and wraps around at the end.
///
/// Connections, sockets and counters keep the id of an object after its deletion. An id therefore
/// comes back only after the whole range, and each daemon continues the sequence of the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdSequence {
    last: u32,
}

impl IdSequence {
    /// A sequence that continues after `last`.
    pub const fn after(last: u32) -> Self {
        Self { last }
    }

    /// The most recently allocated id.
    pub const fn last(self) -> u32 {
        self.last
    }

    /// Allocates the next id for which `is_free` holds. There must be one. 0 is never allocated,
    /// because it means "none" in all maps.
    pub fn allocate(&mut self, is_free: impl Fn(u32) -> bool) -> u32 {
        loop {
            self.last = self.last.wrapping_add(1);
            if self.last != 0 && is_free(self.last) {
                return self.last;
            }
        }
    }

    /// Moves forward to an id that a copy of this sequence has allocated. Older ids change nothing.
    /// Ids are compared as serial numbers (RFC 1982), so this works across the wrap.
    pub const fn advance_to(&mut self, id: u32) {
        if id.wrapping_sub(self.last).cast_signed() > 0 {
            self.last = id;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_wrap_around_zero_and_those_in_use() {
        let mut sequence = IdSequence::after(u32::MAX - 1);
        let ids = [(); 3].map(|()| sequence.allocate(|id| id != 2));
        assert_eq!(ids, [u32::MAX, 1, 3]);
    }

    #[test]
    fn a_copy_only_moves_forward() {
        let mut copy = IdSequence::after(u32::MAX - 1);
        for id in [u32::MAX, 3, 1, u32::MAX - 7] {
            copy.advance_to(id);
        }
        assert_eq!(copy.last(), 3);
    }
}
