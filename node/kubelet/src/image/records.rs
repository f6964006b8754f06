//! Which pods may use each image on the node (KEP-2535, ADR 336). This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_cri::v1;

use super::reference::repository;

/// The pull Secrets that a node remembers for an image and repository. A further pull replaces the
/// oldest. A pod whose Secret and credential are both unknown asks the registry again.
#[doc(alias = "limit")]
const IMAGE_SECRETS_MAX: usize = 100;
/// The repositories that a node remembers for an image. Pods that name a further one ask the
/// registry at each start.
#[doc(alias = "limit")]
const IMAGE_REPOSITORIES_MAX: usize = 32;
/// The repository of records from versions that did not record one.
const ANY_REPOSITORY: &str = "*";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Records {
    /// The pulls whose results are not recorded, by a random ID.
    intents: BTreeMap<String, Intent>,
    /// By image ID.
    images: BTreeMap<String, Record>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Intent {
    repository: String,
    /// The images without a record that were present when the pull began.
    earlier: BTreeSet<String>,
    /// False after a cancellation or a restart of the daemon.
    #[serde(skip)]
    is_running: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    is_preloaded: bool,
    /// The repositories in which a preloaded image had a name before any pull from them.
    preloaded_in: BTreeSet<String>,
    repositories: BTreeMap<String, Access>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Access {
    /// The pull was anonymous, or used the node's credentials.
    AllPods,
    /// The oldest comes first.
    Secrets(Vec<Login>),
}

/// Identifies a credential in a pull Secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Login {
    pub(super) secret_uid: Option<String>,
    pub(super) fingerprint: String,
}

/// The records of earlier versions: fingerprints by image ID, and none for a public image.
pub(super) type Legacy = BTreeMap<String, BTreeSet<String>>;

impl Records {
    /// False for a repository that a pull added to a preloaded image.
    pub(super) fn is_preloaded_in(&self, repository: &str, image: &v1::Image) -> bool {
        let was_pulled = |it: &Record| {
            it.repositories.contains_key(repository) && !it.preloaded_in.contains(repository)
        };
        self.is_preloaded(image) && !self.images.get(&image.id).is_some_and(was_pulled)
    }

    fn is_preloaded(&self, image: &v1::Image) -> bool {
        match self.images.get(&image.id) {
            Some(record) => record.is_preloaded,
            None => !self
                .intents
                .values()
                .any(|intent| intent.may_have_pulled(image)),
        }
    }

    /// Whether an earlier pull shows that a pod with these logins could pull the image. Records a
    /// known Secret's new credential, and another Secret with a known credential.
    pub(super) fn verify(&mut self, id: &str, repository: &str, logins: &[Login]) -> bool {
        let Some(record) = self.images.get_mut(id) else {
            return false;
        };
        let verify = |name| {
            record
                .repositories
                .get_mut(name)
                .is_some_and(|access| access.verify(logins))
        };
        [repository, ANY_REPOSITORY].into_iter().any(verify)
    }

    /// Follows the runtime's list of images: forgets removed ones, records preloaded ones, and
    /// settles interrupted pulls.
    pub(super) fn sync(&mut self, images: &[v1::Image]) {
        let present: BTreeSet<&String> = images.iter().map(|image| &image.id).collect();
        self.images.retain(|id, _| present.contains(id));
        for image in images {
            let is_preloaded = self.is_preloaded(image);
            if is_preloaded
                || self
                    .intents
                    .values()
                    .any(|intent| !intent.is_running && intent.may_have_pulled(image))
            {
                self.images.entry(image.id.clone()).or_insert(Record {
                    is_preloaded,
                    ..Record::default()
                });
            }
            if let Some(record) = self.images.get_mut(&image.id).filter(|_| is_preloaded) {
                let names = image
                    .repo_tags
                    .iter()
                    .chain(&image.repo_digests)
                    .map(|name| repository(name));
                let is_pulled = |name: &String| {
                    record.repositories.contains_key(name)
                        || self.intents.values().any(|it| it.repository == *name)
                };
                record.preloaded_in = names
                    .filter(|name| record.preloaded_in.contains(name) || !is_pulled(name))
                    .collect();
            }
        }
        self.intents.retain(|_, intent| intent.is_running);
    }

    pub(super) fn set_preloaded(&mut self, id: &str, name: &str) {
        let record = self.images.entry(id.to_owned()).or_default();
        record.is_preloaded = true;
        record.preloaded_in.insert(repository(name));
    }

    pub(super) fn set_pulled(&mut self, id: &str) {
        self.images.entry(id.to_owned()).or_default().is_preloaded = false;
    }

    pub(super) fn begin(&mut self, pull: &str, repository: &str, present: &BTreeSet<String>) {
        let earlier = present
            .iter()
            .filter(|id| !self.images.contains_key(*id))
            .cloned()
            .collect();
        self.intents.insert(
            pull.to_owned(),
            Intent {
                repository: repository.to_owned(),
                earlier,
                is_running: true,
            },
        );
    }

    /// Without a login, all pods may use the image.
    pub(super) fn succeed(&mut self, pull: &str, id: &str, login: Option<Login>) {
        let Some(Intent { repository, .. }) = self.intents.remove(pull) else {
            return;
        };
        let repositories = &mut self.images.entry(id.to_owned()).or_default().repositories;
        if repositories.len() >= IMAGE_REPOSITORIES_MAX && !repositories.contains_key(&repository) {
            return;
        }
        match (
            repositories
                .entry(repository)
                .or_insert(Access::Secrets(Vec::new())),
            login,
        ) {
            (access, None) => *access = Access::AllPods,
            (Access::AllPods, _) => {}
            (Access::Secrets(known), Some(login)) => {
                login.add_to(known);
                known.drain(..known.len().saturating_sub(IMAGE_SECRETS_MAX));
            }
        }
    }

    pub(super) fn fail(&mut self, pull: &str) {
        self.intents.remove(pull);
    }

    /// Leaves an unfinished pull to the next [`Records::sync`].
    pub(super) fn interrupt(&mut self, pull: &str) {
        if let Some(intent) = self.intents.get_mut(pull) {
            intent.is_running = false;
        }
    }

    pub(super) fn from_legacy(legacy: Legacy) -> Self {
        let record = |fingerprints: BTreeSet<String>| {
            let logins = fingerprints.into_iter().map(|fingerprint| Login {
                secret_uid: None,
                fingerprint,
            });
            let access = if logins.len() == 0 {
                Access::AllPods
            } else {
                Access::Secrets(logins.collect())
            };
            Record {
                repositories: [(ANY_REPOSITORY.to_owned(), access)].into(),
                ..Record::default()
            }
        };
        Self {
            images: legacy
                .into_iter()
                .map(|(id, known)| (id, record(known)))
                .collect(),
            ..Self::default()
        }
    }

    pub(super) fn to_legacy(&self) -> Legacy {
        let fingerprints = |record: &Record| {
            // The set of a private image must not be empty.
            let mut all = BTreeSet::from([String::new()]);
            for access in record.repositories.values() {
                let Access::Secrets(logins) = access else {
                    return BTreeSet::new();
                };
                all.extend(logins.iter().map(|login| login.fingerprint.clone()));
            }
            all
        };
        let pulled = self
            .images
            .iter()
            .filter(|(_, record)| !record.is_preloaded);
        pulled
            .map(|(id, record)| (id.clone(), fingerprints(record)))
            .collect()
    }
}

impl Intent {
    /// The runtime adds an image's names one by one. A complete pull leaves a repository digest,
    /// and the import of a tag does not.
    fn may_have_pulled(&self, image: &v1::Image) -> bool {
        let has = |names: &[String]| names.iter().any(|name| repository(name) == self.repository);
        let may_be_incomplete =
            || image.repo_tags.is_empty() && image.repo_digests.is_empty() || has(&image.repo_tags);
        !self.earlier.contains(&image.id)
            && (has(&image.repo_digests) || self.is_running && may_be_incomplete())
    }
}

impl Access {
    fn verify(&mut self, logins: &[Login]) -> bool {
        let Self::Secrets(known) = self else {
            return true;
        };
        if logins.iter().any(|login| known.contains(login)) {
            return true;
        }
        let is_related = |login: &&Login| {
            known
                .iter()
                .any(|old| old.fingerprint == login.fingerprint || old.has_secret_of(login))
        };
        let Some(login) = logins.iter().find(is_related) else {
            return false;
        };
        login.clone().add_to(known);
        // Only a pull displaces another Secret.
        if known.len() > IMAGE_SECRETS_MAX {
            known.pop();
        }
        true
    }
}

impl Login {
    fn has_secret_of(&self, other: &Self) -> bool {
        self.secret_uid.is_some() && self.secret_uid == other.secret_uid
    }

    fn add_to(self, known: &mut Vec<Self>) {
        known.retain(|old| *old != self && !old.has_secret_of(&self));
        known.push(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPOSITORY: &str = "r.example/app";

    fn imported() -> v1::Image {
        v1::Image {
            id: "id".to_owned(),
            repo_tags: vec![format!("{REPOSITORY}:1")],
            ..v1::Image::default()
        }
    }

    fn pulled() -> v1::Image {
        v1::Image {
            repo_digests: vec![format!("{REPOSITORY}@sha256:00")],
            ..imported()
        }
    }

    fn login(secret: &str, password: &str) -> Login {
        Login {
            secret_uid: Some(secret.to_owned()),
            fingerprint: password.to_owned(),
        }
    }

    fn pull(records: &mut Records, repository: &str, login: Option<Login>) {
        records.begin("pull", repository, &BTreeSet::new());
        records.succeed("pull", "id", login);
    }

    #[test]
    fn a_pod_needs_a_known_secret_or_credential() {
        let mut records = Records::default();
        pull(&mut records, REPOSITORY, Some(login("a", "old")));
        pull(&mut records, "r.example/public", None);
        assert!(records.verify("id", "r.example/public", &[]) && !records.is_preloaded(&pulled()));
        let mut verify =
            |secret, password| records.verify("id", REPOSITORY, &[login(secret, password)]);
        assert!(!verify("b", "new"));
        assert!(verify("a", "new"), "the Secret was rotated");
        assert!(!verify("c", "old"));
        assert!(
            verify("b", "new") && verify("b", "newer"),
            "a copy was rotated"
        );
        records.sync(&[]);
        assert_eq!(records, Records::default());
    }

    #[test]
    fn no_pull_takes_a_preloaded_image_away() {
        let mut records = Records::default();
        records.sync(&[imported()]);
        records.begin("running", REPOSITORY, &BTreeSet::new());
        pull(&mut records, REPOSITORY, Some(login("a", "a")));
        pull(&mut records, "r.example/copy", Some(login("a", "a")));
        let mut image = pulled();
        image.repo_tags.push("r.example/copy:1".to_owned());
        records.sync(std::slice::from_ref(&image));
        assert_eq!(
            [REPOSITORY, "r.example/copy"].map(|name| records.is_preloaded_in(name, &image)),
            [true, false]
        );
    }

    #[test]
    fn an_import_waits_only_for_earlier_pulls() {
        let mut records = Records::default();
        records.begin("earlier", REPOSITORY, &BTreeSet::new());
        records.sync(&[imported()]);
        records.begin("later", REPOSITORY, &["id".to_owned()].into());
        assert!(!records.is_preloaded(&imported()));
        records.fail("earlier");
        assert!(records.is_preloaded(&imported()));
    }

    #[test]
    fn an_interrupted_pull_protects_only_what_it_pulled() {
        for (image, is_preloaded) in [(imported(), true), (pulled(), false)] {
            let mut canceled = Records::default();
            canceled.begin("pull", REPOSITORY, &BTreeSet::new());
            let restarted: Records =
                serde_json::from_str(&serde_json::to_string(&canceled).unwrap()).unwrap();
            canceled.interrupt("pull");
            for mut records in [canceled, restarted] {
                records.sync(std::slice::from_ref(&image));
                assert_eq!(records.is_preloaded(&image), is_preloaded);
                assert!(records.intents.is_empty() && !records.verify("id", REPOSITORY, &[]));
            }
        }
    }

    #[test]
    fn records_are_bounded() {
        let mut records = Records::default();
        let numbered = |number: usize| login(&number.to_string(), &number.to_string());
        (0..=IMAGE_SECRETS_MAX)
            .for_each(|number| pull(&mut records, REPOSITORY, Some(numbered(number))));
        let logins = [
            login("copy", "5"),
            login("copy", "rotated"),
            numbered(0),
            numbered(1),
        ];
        assert_eq!(
            logins.map(|login| records.verify("id", REPOSITORY, &[login])),
            [true, false, false, true]
        );
        (0..IMAGE_REPOSITORIES_MAX)
            .for_each(|number| pull(&mut records, &number.to_string(), None));
        assert_eq!(
            records.images["id"].repositories.len(),
            IMAGE_REPOSITORIES_MAX
        );
    }

    #[test]
    fn a_private_image_stays_private_across_versions() {
        let mut records = Records::default();
        pull(&mut records, REPOSITORY, Some(login("a", "right")));
        records.set_pulled("interrupted");
        let mut records = Records::from_legacy(records.to_legacy());
        assert_eq!(
            ["wrong", "right"].map(|word| records.verify("id", REPOSITORY, &[login("b", word)])),
            [false, true]
        );
        assert!(!records.verify("interrupted", REPOSITORY, &[]));
    }
}
