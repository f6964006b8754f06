//! The unauthenticated connections of a listener, and their eviction order.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::account::Source;

/// A source's share is the pool's size divided by this.
const SHARES: usize = 8;

/// Connections by id. Older connections have lower ids.
pub(crate) struct Pool<T> {
    len_max: usize,
    members: BTreeMap<u64, (Source, T)>,
    sources: HashMap<Source, BTreeSet<u64>>,
    /// Each source with its number of connections.
    sizes: BTreeSet<(usize, Source)>,
}

impl<T> Pool<T> {
    pub(crate) fn new(len_max: usize) -> Self {
        Self {
            len_max,
            members: BTreeMap::new(),
            sources: HashMap::new(),
            sizes: BTreeSet::new(),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.members.len() >= self.len_max
    }

    pub(crate) fn insert(&mut self, id: u64, source: Source, member: T) {
        self.members.insert(id, (source, member));
        let ids = self.sources.entry(source).or_default();
        self.sizes.remove(&(ids.len(), source));
        ids.insert(id);
        self.sizes.insert((ids.len(), source));
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<T> {
        let (source, member) = self.members.remove(&id)?;
        let ids = self.sources.get_mut(&source)?;
        self.sizes.remove(&(ids.len(), source));
        ids.remove(&id);
        if ids.is_empty() {
            self.sources.remove(&source);
        } else {
            self.sizes.insert((ids.len(), source));
        }
        Some(member)
    }

    /// Evicts a connection in favour of one from `source`. In order of preference: the oldest idle
    /// one of the largest source above its share, the oldest idle one of all, or the oldest one of
    /// that source. Always succeeds if all connections are idle.
    pub(crate) fn evict(
        &mut self,
        source: Option<Source>,
        is_idle: impl Fn(&T) -> bool,
    ) -> Option<T> {
        let share = self.len_max.div_ceil(SHARES);
        let own = source
            .and_then(|source| self.sources.get(&source))
            .map_or(0, BTreeSet::len);
        let largest = self
            .sizes
            .last()
            .filter(|(len, _)| *len > share)
            .and_then(|(_, of)| self.sources.get(of));
        let idle = |id: &&u64| {
            self.members
                .get(id)
                .is_some_and(|(_, member)| is_idle(member))
        };
        let oldest_idle = || {
            self.members
                .iter()
                .find(|(_, (_, member))| is_idle(member))
                .map(|(id, _)| id)
        };
        let victim = *largest
            .and_then(|ids| ids.iter().find(idle))
            .or_else(|| (own <= share).then(oldest_idle).flatten())
            .or_else(|| {
                largest
                    .filter(|ids| ids.len() > own + 1)
                    .and_then(BTreeSet::first)
            })?;
        self.remove(victim)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    /// The index of the evicted connection. Each letter is a source; capitals are busy.
    fn victim(connections: &str, newcomer: u8) -> Option<u64> {
        let source =
            |letter: u8| Source::from(IpAddr::from([192, 0, 2, letter.to_ascii_lowercase()]));
        let mut pool = Pool::new(16);
        for (id, letter) in (0..).zip(connections.bytes()) {
            pool.insert(id, source(letter), (id, letter.is_ascii_lowercase()));
        }
        pool.evict(Some(source(newcomer)), |(_, is_idle)| *is_idle)
            .map(|(id, _)| id)
    }

    #[test]
    fn a_source_above_its_share_makes_room_first() {
        assert_eq!(victim("abbb", b'c'), Some(1));
        assert_eq!(victim("abbb", b'b'), Some(1));
        assert_eq!(victim("abcdd", b'e'), Some(0), "two are within the share");
        assert_eq!(victim("aBBb", b'c'), Some(3));
        assert_eq!(victim("BBBa", b'c'), Some(3));
        assert_eq!(victim("ABBB", b'c'), Some(1));
        assert_eq!(
            victim("aBBB", b'b'),
            None,
            "it cannot grow at the cost of others"
        );
        assert_eq!(victim("ABC", b'd'), None);
    }
}
