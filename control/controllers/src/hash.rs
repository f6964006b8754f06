//! Hashes in names, e.g. of ReplicaSets and ControllerRevisions.

use sha2::{Digest, Sha256};

use crate::error::Error;

/// Characters without vowels and without digits that look like letters, as in generated Kubernetes
/// names.
const SAFE: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Increments `status.collisionCount` if a new object's name was taken, which changes the next
/// hash.
pub(crate) fn count_collision(collisions: &mut Option<i32>, applied: &Result<(), Error>) {
    if let Err(Error::NameTaken { .. }) = applied {
        *collisions = Some(collisions.unwrap_or(0) + 1);
    }
}

/// Ten characters for a name. `collisions` changes them if the name is already taken.
pub(crate) fn name_hash(content: &[u8], collisions: i32) -> String {
    let digest = Sha256::new()
        .chain_update(content)
        .chain_update(collisions.to_be_bytes())
        .finalize();
    let number = digest
        .iter()
        .take(8)
        .fold(0u64, |number, byte| number << 8 | u64::from(*byte));
    let mut rest = number;
    (0..10)
        .map(|_| {
            let digit = usize::try_from(rest % 27).unwrap_or(0);
            rest /= 27;
            char::from(SAFE[digit])
        })
        .collect()
}
