//! A cache of encoded answers. Clients repeat the same queries, and decoding a query takes longer
//! than answering it.

use std::collections::HashMap;

/// The maximum number of cached answers of a namespace. A typical one takes about 250 bytes.
const LEN_MAX: usize = 4_096;
/// The longest query whose answer is cached.
const QUERY_LEN_MAX: usize = 512;
/// The longest answer that is cached.
const ANSWER_LEN_MAX: usize = 1_232;
/// The length of the id with which each message begins.
const ID_LEN: usize = 2;

/// Answers of the zone by query, both without their ids. They are valid for one version of the
/// zone.
#[derive(Default)]
pub(crate) struct AnswerCache {
    version: u32,
    answers: HashMap<Box<[u8]>, Box<[u8]>>,
}

impl AnswerCache {
    /// The cached answer to a query that differs only in its id.
    pub(crate) fn get(&self, query: &[u8], version: u32) -> Option<Vec<u8>> {
        let (id, rest) = query.split_at_checked(ID_LEN)?;
        let answer = self.answers.get(rest).filter(|_| self.version == version)?;
        Some([id, answer].concat())
    }

    /// The fraction of the cache that holds answers from this version of the zone.
    pub(crate) fn pressure(&self, version: u32) -> f64 {
        if self.version == version {
            self.answers.len() as f64 / LEN_MAX as f64
        } else {
            0.0
        }
    }

    /// Caches an answer from this version of the zone.
    pub(crate) fn insert(&mut self, query: &[u8], answer: &[u8], version: u32) {
        let (Some(query), Some(answer)) = (query.get(ID_LEN..), answer.get(ID_LEN..)) else {
            return;
        };
        // Padding would let a client store large keys, and an SRV record's addresses large values.
        if query.len() > QUERY_LEN_MAX || answer.len() > ANSWER_LEN_MAX {
            return;
        }

        // Clearing a full cache needs no bookkeeping, and the zone refills it cheaply.
        if self.version != version || self.answers.len() == LEN_MAX {
            self.version = version;
            self.answers.clear();
        }
        self.answers.insert(query.into(), answer.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_has_the_id_of_its_query_and_expires_with_the_zone_version() {
        let mut cache = AnswerCache::default();
        cache.insert(b"12question", b"12answer", 7);
        assert_eq!(
            cache.get(b"34question", 7).as_deref(),
            Some(&b"34answer"[..])
        );
        assert_eq!(cache.get(b"34other", 7), None);
        assert_eq!(cache.get(b"34question", 8), None);
        cache.insert(b"12other", b"12more", 8);
        assert_eq!(cache.get(b"34question", 8), None);
        assert_eq!(cache.get(b"3", 8), None);
    }

    #[test]
    fn the_number_of_answers_is_limited() {
        let mut cache = AnswerCache::default();
        for number in 0..=LEN_MAX {
            cache.insert(format!("12{number}").as_bytes(), b"12", 1);
        }
        assert_eq!(cache.answers.len(), 1);
        cache.insert(&[0; 1_000], b"12", 1);
        cache.insert(b"12question", &[0; 2_000], 1);
        assert_eq!(cache.answers.len(), 1);
    }
}
