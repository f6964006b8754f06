//! The `pki` directory of a server, and the phases in which its keys are replaced (ADR 296).
//!
//! `rotation.json` is written first and is the source of truth. The other files derive from it,
//! also after a crash. It has no keys outside a rotation.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Ca, CertificateAuthority, certificates, read_if_present, write_private};

pub(crate) const ROTATION_FILE: &str = "rotation.json";
const TOKEN_KEY_FILE: &str = "sa.key";
/// PKCS#8 of an Ed25519 key, up to its 32 bytes (RFC 8410, 10.3).
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The contents of files in the directory, by name.
pub(crate) type Files = BTreeMap<String, String>;

/// A phase of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The old keys sign. Both are trusted.
    Trust,
    /// The new keys sign. Both are trusted.
    Issue,
    /// Only the new keys are trusted.
    Drop,
}

/// A rotation and its phase. It prints as `ID/PHASE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// When the rotation began, in seconds since the Unix epoch.
    pub id: i64,
    /// The current phase.
    pub phase: Phase,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = match self.phase {
            Phase::Trust => "trust",
            Phase::Issue => "issue",
            Phase::Drop => "drop",
        };
        write!(f, "{}/{phase}", self.id)
    }
}

/// The contents of [`ROTATION_FILE`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Rotation {
    version: Option<Version>,
    /// The previous CA certificates and token key.
    old: Files,
    new: Files,
}

impl Rotation {
    /// The version of a file that is trusted besides the one on disk.
    fn other(&self, name: &str) -> &str {
        let is_switched = self
            .version
            .is_some_and(|version| version.phase > Phase::Trust);
        if is_switched { &self.old } else { &self.new }
            .get(name)
            .map(String::as_str)
            .unwrap_or_default()
    }
}

/// The CAs of a server, and the key of its service account tokens.
pub(crate) struct Pki {
    dir: PathBuf,
    state: Mutex<State>,
}

struct State {
    rotation: Rotation,
    opened: BTreeMap<Ca, Arc<CertificateAuthority>>,
}

impl Pki {
    /// Opens the directory, and completes a phase that a crash interrupted.
    pub(crate) fn open(dir: PathBuf) -> Result<Self> {
        let path = dir.join(ROTATION_FILE);
        let rotation = match read_if_present(&path)?.as_str() {
            "" => Rotation::default(),
            text => {
                serde_json::from_str(text).with_context(|| format!("parse {}", path.display()))?
            }
        };
        install(&dir, &rotation)?;
        Ok(Self {
            dir,
            state: Mutex::new(State {
                rotation,
                opened: BTreeMap::new(),
            }),
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// A CA. The first use creates its files.
    pub(crate) fn authority(&self, ca: Ca) -> Result<Arc<CertificateAuthority>> {
        // Derived, so that all servers of a cluster that predates this CA create the same one.
        let cluster = (ca == Ca::Nodes)
            .then(|| self.authority(Ca::Cluster))
            .transpose()?;
        let new_key = || match cluster {
            Some(cluster) => {
                let seed = Sha256::new()
                    .chain_update("node-ca\0")
                    .chain_update(cluster.key_der())
                    .finalize();
                KeyPair::try_from([ED25519_PREFIX, &seed[..]].concat())
            }
            None => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        };
        let mut state = self.state.lock();
        if let Some(opened) = state.opened.get(&ca) {
            return Ok(Arc::clone(opened));
        }
        let opened = Arc::new(CertificateAuthority::open(
            &self.dir,
            ca,
            new_key,
            state.rotation.other(&ca.certificate_file()),
        )?);
        state.opened.insert(ca, Arc::clone(&opened));
        Ok(opened)
    }

    /// The CAs that have files.
    pub(crate) fn authorities(&self) -> Result<Vec<(Ca, Arc<CertificateAuthority>)>> {
        let present = Ca::ALL
            .into_iter()
            .filter(|ca| self.dir.join(ca.certificate_file()).exists());
        present.map(|ca| Ok((ca, self.authority(ca)?))).collect()
    }

    /// The keys of service account tokens, PKCS#8 in PEM, the signing one first. The first use
    /// creates `sa.key`.
    pub(crate) fn token_keys(&self) -> Result<String> {
        let state = self.state.lock();
        let path = self.dir.join(TOKEN_KEY_FILE);
        if !path.exists() {
            write_private(&path, &new_token_key()?)?;
        }
        Ok(format!(
            "{}\n{}",
            read_if_present(&path)?,
            state.rotation.other(TOKEN_KEY_FILE)
        ))
    }

    /// Reads the files that exist, all from the same phase.
    pub(crate) fn read(&self, names: impl Iterator<Item = String>) -> Result<Files> {
        let _state = self.state.lock();
        read_files(&self.dir, names)
    }

    /// The latest rotation that this server took part in.
    pub(crate) fn version(&self) -> Option<Version> {
        self.state.lock().rotation.version
    }

    /// Generates the successors of all keys, for the rotation `id`. Nothing is written.
    pub(crate) fn successors(&self, id: i64) -> Result<Files> {
        let mut files = Files::from([(TOKEN_KEY_FILE.to_owned(), new_token_key()?)]);
        for (ca, authority) in self.authorities()? {
            files.extend(authority.successor(ca, id)?);
        }
        Ok(files)
    }

    /// The new keys of the rotation in progress.
    pub(crate) fn new_keys(&self) -> Files {
        self.state.lock().rotation.new.clone()
    }

    /// Enters the first phase of a rotation, with the result of [`Pki::successors`].
    pub(crate) fn begin(&self, id: i64, new: Files) -> Result<()> {
        let known: Vec<String> = Ca::ALL
            .into_iter()
            .flat_map(Ca::files)
            .chain([TOKEN_KEY_FILE.to_owned()])
            .collect();
        ensure!(
            new.keys().all(|name| known.contains(name)),
            "the new keys include a file unknown to this version"
        );
        let mut state = self.state.lock();
        let old = Ca::ALL
            .into_iter()
            .map(Ca::certificate_file)
            .chain([TOKEN_KEY_FILE.to_owned()]);
        let old = read_files(&self.dir, old.filter(|name| new.contains_key(name)))?;
        self.commit(
            &mut state,
            Rotation {
                version: Some(Version {
                    id,
                    phase: Phase::Trust,
                }),
                old,
                new,
            },
        )
    }

    /// Enters the later phases of the rotation in progress, up to `phase`. It never goes back.
    pub(crate) fn advance(&self, phase: Phase) -> Result<()> {
        let mut state = self.state.lock();
        let current = state.rotation.version.context("no rotation in progress")?;
        // Repeated in case the last attempt failed halfway.
        let rotation = state.rotation.clone();
        self.commit(&mut state, rotation)?;
        for next in [Phase::Issue, Phase::Drop]
            .into_iter()
            .filter(|next| current.phase < *next && *next <= phase)
        {
            let kept = if next == Phase::Drop {
                Rotation::default()
            } else {
                state.rotation.clone()
            };
            self.commit(
                &mut state,
                Rotation {
                    version: Some(Version {
                        phase: next,
                        ..current
                    }),
                    ..kept
                },
            )?;
        }
        Ok(())
    }

    /// Accepts these certificates of the API's clients, regardless of their issuer.
    pub(crate) fn pin(&self, fingerprints: HashSet<String>) -> Result<()> {
        self.authority(Ca::Cluster)?.pin(fingerprints)
    }

    /// The distinguished names of the CAs that signed the nodes' certificates earlier.
    pub(crate) fn retired_issuers(&self) -> Result<Vec<String>> {
        let chains = self.read([Ca::Cluster, Ca::Nodes].into_iter().map(Ca::chain_file))?;
        let issuer = |block: pem::Pem| {
            Ok(x509_parser::parse_x509_certificate(block.contents())?
                .1
                .issuer()
                .to_string())
        };
        chains
            .values()
            .flat_map(|chain| certificates(chain))
            .map(issuer)
            .collect()
    }

    fn commit(&self, state: &mut State, rotation: Rotation) -> Result<()> {
        write_private(
            &self.dir.join(ROTATION_FILE),
            &serde_json::to_string(&rotation).context("encode the rotation")?,
        )?;
        state.rotation = rotation;
        install(&self.dir, &state.rotation)?;
        for (ca, authority) in &state.opened {
            authority.reload(&self.dir, *ca, state.rotation.other(&ca.certificate_file()))?;
        }
        Ok(())
    }
}

/// Replaces the old keys with the new ones, once those sign.
fn install(dir: &Path, rotation: &Rotation) -> Result<()> {
    let is_due = rotation
        .version
        .is_some_and(|version| version.phase == Phase::Issue);
    rotation
        .new
        .iter()
        .filter(|_| is_due)
        .try_for_each(|(name, text)| write_private(&dir.join(name), text))
}

fn read_files(dir: &Path, names: impl Iterator<Item = String>) -> Result<Files> {
    let mut files: Files = names
        .map(|name| read_if_present(&dir.join(&name)).map(|text| (name, text)))
        .collect::<Result<_>>()?;
    files.retain(|_, text| !text.is_empty());
    Ok(files)
}

fn new_token_key() -> Result<String> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .context("generate the key for service account tokens")?
        .serialize_pem())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::{ServerName, UnixTime};

    use super::*;
    use crate::ca_hash;
    use crate::pki::{Identity, server_verifier};

    fn open(dir: &Path) -> Pki {
        let pki = Pki::open(dir.to_owned()).unwrap();
        Ca::ALL
            .into_iter()
            .for_each(|ca| drop(pki.authority(ca).unwrap()));
        pki.token_keys().unwrap();
        pki
    }

    fn rotate(pki: &Pki, id: i64, phase: Phase) {
        pki.begin(id, pki.successors(id).unwrap()).unwrap();
        pki.advance(phase).unwrap();
    }

    fn accepts(client: &WebPkiServerVerifier, server: &Identity) -> bool {
        let chain = server.parse().unwrap().0;
        let name = ServerName::try_from("a").unwrap();
        client
            .verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())
            .is_ok()
    }

    #[test]
    fn all_servers_derive_the_same_ca_for_nodes() {
        let [first, second, stranger] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let hash =
            |dir: &Path| ca_hash(&open(dir).authority(Ca::Nodes).unwrap().bundle_pem()).unwrap();
        let expected = hash(first.path());
        for name in ["ca.crt", "ca.key"] {
            fs::copy(first.path().join(name), second.path().join(name)).unwrap();
        }
        assert_eq!(hash(second.path()), expected);
        assert_ne!(hash(stranger.path()), expected);
    }

    #[test]
    fn neighboring_phases_trust_each_other_and_the_last_one_drops_the_old_keys() {
        for ca in Ca::ALL {
            let dir = tempfile::tempdir().unwrap();
            let pki = open(dir.path());
            let authority = pki.authority(ca).unwrap();
            let old_keys = pki.token_keys().unwrap();
            let both_sides = || {
                let server = authority.issue_server("a", &[], &["a"], &[]).unwrap();
                (
                    server_verifier(&authority.bundle_pem()).unwrap(),
                    server,
                    pki.token_keys().unwrap(),
                )
            };
            let mut phases = vec![both_sides()];
            rotate(&pki, 1, Phase::Trust);
            for phase in [Phase::Trust, Phase::Issue, Phase::Drop] {
                pki.advance(phase).unwrap();
                phases.push(both_sides());
            }
            for (at, (client, _, keys)) in phases.iter().enumerate() {
                let accepted: Vec<bool> = phases
                    .iter()
                    .map(|(_, server, _)| accepts(client, server))
                    .collect();
                assert_eq!(
                    accepted,
                    [at < 3, at < 3, true, true],
                    "a client of {ca:?} in phase {at}"
                );
                assert_eq!(
                    (
                        keys.starts_with(old_keys.trim()),
                        keys.contains(old_keys.trim())
                    ),
                    (at < 2, at < 3)
                );
            }
            assert!(
                !fs::read_to_string(dir.path().join(ROTATION_FILE))
                    .unwrap()
                    .contains("PRIVATE KEY")
            );
        }
    }

    #[test]
    fn a_crash_between_two_files_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let pki = open(dir.path());
        let old_key = fs::read(dir.path().join("ca.key")).unwrap();
        rotate(&pki, 1, Phase::Issue);
        fs::write(dir.path().join("ca.key"), old_key).unwrap();
        let restarted = open(dir.path());
        let client =
            server_verifier(&fs::read_to_string(dir.path().join("ca.crt")).unwrap()).unwrap();
        assert!(accepts(
            &client,
            &restarted
                .authority(Ca::Cluster)
                .unwrap()
                .issue_server("a", &[], &["a"], &[])
                .unwrap()
        ));
        restarted.advance(Phase::Trust).unwrap();
        assert_eq!(
            restarted.version(),
            Some(Version {
                id: 1,
                phase: Phase::Issue
            })
        );
    }

    #[test]
    fn a_client_can_miss_four_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let pki = open(dir.path());
        let authority = pki.authority(Ca::Cluster).unwrap();
        let client = server_verifier(&authority.bundle_pem()).unwrap();
        for id in 1..=5 {
            rotate(&pki, id, Phase::Drop);
            assert_eq!(
                accepts(
                    &client,
                    &authority.issue_server("a", &[], &["a"], &[]).unwrap()
                ),
                id <= 4,
                "{id}"
            );
        }
    }
}
