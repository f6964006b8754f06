//! A cache of tokens whose signatures were verified.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

/// Tokens in each half. The claims of a token take about a kilobyte.
const HALF_LEN_MAX: usize = 2_048;

type Hash = [u8; 32];

/// Verified claims by the token's hash. Only the signature is cached: callers check expiry and
/// bound objects each time.
pub(super) struct TokenCache<T> {
    halves: Mutex<Halves<T>>,
}

/// Recently used tokens are in the young half. When it is full it replaces the old half, which
/// drops tokens that were not used since.
struct Halves<T> {
    young: HashMap<Hash, Arc<T>>,
    old: HashMap<Hash, Arc<T>>,
}

impl<T> Default for TokenCache<T> {
    fn default() -> Self {
        Self {
            halves: Mutex::new(Halves {
                young: HashMap::new(),
                old: HashMap::new(),
            }),
        }
    }
}

impl<T> TokenCache<T> {
    /// The claims of a token. Calls `verify` if they are not cached. Errors are not cached.
    pub(super) fn get<E>(
        &self,
        token: &str,
        verify: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        let mut hash = Hash::default();
        hash.copy_from_slice(digest(&SHA256, token.as_bytes()).as_ref());
        if let Some(known) = self.halves.lock().find(&hash) {
            return Ok(known);
        }
        let claims = Arc::new(verify()?);
        self.halves.lock().insert(hash, Arc::clone(&claims));
        Ok(claims)
    }
}

impl<T> Halves<T> {
    fn find(&mut self, hash: &Hash) -> Option<Arc<T>> {
        if let Some(known) = self.young.get(hash) {
            return Some(Arc::clone(known));
        }
        let known = self.old.remove(hash)?;
        self.insert(*hash, Arc::clone(&known));
        Some(known)
    }

    fn insert(&mut self, hash: Hash, claims: Arc<T>) {
        if self.young.len() >= HALF_LEN_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(hash, claims);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verified_tokens_are_cached_until_evicted() {
        let cache = TokenCache::default();
        let mut calls = 0;
        let mut show = |token: &str| {
            let claims = cache.get(token, || {
                calls += 1;
                Ok::<_, ()>(token.len())
            });
            assert_eq!(*claims.unwrap(), token.len());
            calls
        };
        assert_eq!(show("first"), 1);
        assert_eq!(show("first"), 1);
        for number in 0..2 * HALF_LEN_MAX {
            show(&number.to_string());
            assert_eq!(show("first"), number + 2, "a token in use stays cached");
        }
        for number in 0..2 * HALF_LEN_MAX + 1 {
            show(&format!("other-{number}"));
        }
        let before = show("other-0");
        assert_eq!(show("first"), before + 1, "an unused token is evicted");
        let halves = cache.halves.lock();
        assert!(halves.young.len() <= HALF_LEN_MAX && halves.old.len() <= HALF_LEN_MAX);
    }

    #[test]
    fn errors_are_not_cached() {
        let cache = TokenCache::<()>::default();
        assert_eq!(cache.get("a", || Err("bad")), Err("bad"));
        assert_eq!(cache.get("a", || Ok::<_, ()>(())).as_deref(), Ok(&()));
    }
}
