//! Passes the new keys from server to server, through the store.
//!
//! Each transfer has its own X25519 key pairs, which exist only in memory. So a backup of the store
//! reveals nothing, even to someone who has the old keys.

use anyhow::{Context as _, Result};
use k8s_openapi::ByteString;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};

use super::Rotation;
use super::record::{self, Record};
use crate::pki::{Ca, Files, Phase, Version};

/// A server's request for the new keys.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Transfer {
    /// The requester's public key.
    recipient: ByteString,
    /// The sender's public key, and the encrypted files.
    answer: Option<(ByteString, ByteString)>,
}

/// A key pair for one transfer.
pub(crate) struct TransferKey {
    private: EphemeralPrivateKey,
    public: ByteString,
}

impl TransferKey {
    fn generate() -> Result<Self> {
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())
            .ok()
            .context("generate a key")?;
        let public = private
            .compute_public_key()
            .ok()
            .context("compute a public key")?;
        Ok(Self {
            public: ByteString(public.as_ref().to_vec()),
            private,
        })
    }

    /// The key of the transfer. It encrypts one message, so the nonce is constant. `secret` is the
    /// current CA's key, which other clients of the store do not have.
    fn agree(self, peer: &ByteString, secret: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let peer = UnparsedPublicKey::new(&X25519, &peer.0);
        let shared = agree_ephemeral(self.private, &peer, |shared| {
            Salt::new(HKDF_SHA256, secret).extract(shared)
        })
        .ok()?;
        let key = UnboundKey::from(shared.expand(&[], &CHACHA20_POLY1305).ok()?);
        Some((
            LessSafeKey::new(key),
            Nonce::assume_unique_for_key([0; NONCE_LEN]),
        ))
    }

    fn seal(
        self,
        recipient: &ByteString,
        secret: &[u8],
        files: &Files,
    ) -> Option<(ByteString, ByteString)> {
        let public = self.public.clone();
        let mut text = serde_json::to_vec(files).ok()?;
        let (key, nonce) = self.agree(recipient, secret)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut text)
            .ok()?;
        Some((public, ByteString(text)))
    }

    fn open(self, (sender, text): &(ByteString, ByteString), secret: &[u8]) -> Option<Files> {
        let (key, nonce) = self.agree(sender, secret)?;
        let mut text = text.0.clone();
        serde_json::from_slice(key.open_in_place(nonce, Aad::empty(), &mut text).ok()?).ok()
    }
}

impl Rotation {
    /// Does this server's part until all servers have the new keys: creates, requests or sends
    /// them. Returns the record to write, if it changes. `pending` is the key of its own request.
    pub(super) async fn exchange(
        &self,
        current: Option<&Record>,
        pending: &mut Option<TransferKey>,
    ) -> Result<Option<Record>> {
        let own = self.pki.version();
        let is_ahead = |own: &Version| current.is_none_or(|it| it.version.id < own.id);
        if let Some(own) = own.filter(is_ahead) {
            // The store was restored from before this rotation, which must still finish.
            return Ok((own.phase != Phase::Drop).then(|| Record::new(own, &self.server)));
        }
        let Some(mut record) = current
            .filter(|it| it.version.phase == Phase::Trust)
            .cloned()
        else {
            return Ok(None);
        };
        let id = record.version.id;
        let secret = self.pki.authority(Ca::Cluster)?.key_der();
        if own.is_some_and(|own| own.id == id) {
            let mut is_changed = false;
            for transfer in record
                .transfers
                .values_mut()
                .filter(|transfer| transfer.answer.is_none())
            {
                transfer.answer = TransferKey::generate()?.seal(
                    &transfer.recipient,
                    &secret,
                    &self.pki.new_keys(),
                );
                is_changed |= transfer.answer.is_some();
            }
            return Ok(is_changed.then_some(record));
        }
        if record.initiator == self.server {
            return self.pki.begin(id, self.pki.successors(id)?).map(|()| None);
        }
        let is_pending = |transfer: &&Transfer| {
            pending
                .as_ref()
                .is_some_and(|key| key.public == transfer.recipient)
        };
        match record
            .transfers
            .get(&self.server)
            .filter(is_pending)
            .map(|transfer| transfer.answer.clone())
        {
            Some(Some(answer)) => {
                let files = pending.take().and_then(|key| key.open(&answer, &secret));
                self.pki
                    .begin(
                        id,
                        files.context("the new keys were encrypted for another CA")?,
                    )
                    .map(|()| None)
            }
            Some(None) if self.are_keys_lost(&record).await? => {
                let version = Version {
                    id: id + 1,
                    phase: Phase::Trust,
                };
                Ok(Some(Record {
                    late_nodes: record.late_nodes,
                    ..Record::new(version, &self.server)
                }))
            }
            Some(None) => Ok(None),
            None => {
                let recipient = pending.insert(TransferKey::generate()?).public.clone();
                record.transfers.insert(
                    self.server.clone(),
                    Transfer {
                        recipient,
                        answer: None,
                    },
                );
                Ok(Some(record))
            }
        }
    }

    /// Whether the initiator was removed before it passed the keys on.
    async fn are_keys_lost(&self, record: &Record) -> Result<bool> {
        for server in self.servers().await?.keys() {
            if *server == record.initiator
                || record::has_acknowledged(&*self.store, server, record.version).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_needs_the_requesters_key_and_the_current_ca() {
        let files = Files::from([("ca.key".to_owned(), "new".to_owned())]);
        let transfer = |is_requester: bool, secret: &[u8]| {
            let [requester, sender, other] = [(); 3].map(|()| TransferKey::generate().unwrap());
            let answer = sender.seal(&requester.public, b"ca", &files).unwrap();
            if is_requester { requester } else { other }.open(&answer, secret)
        };
        assert_eq!(
            [
                transfer(true, b"ca"),
                transfer(false, b"ca"),
                transfer(true, b"other")
            ],
            [Some(files.clone()), None, None]
        );
    }
}
