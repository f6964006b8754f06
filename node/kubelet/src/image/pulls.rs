//! Keeps the node's [`Records`] in a file, and in step with the runtime's images.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_cri::v1;

use super::PullVerification;
use super::records::{Legacy, Login, Records};
use crate::{Options, state_file};

/// The node's image pull records.
pub(crate) struct Pulls {
    file: PathBuf,
    verification: PullVerification,
    records: Mutex<Records>,
    /// Also held while images are listed, so that no list is older than a record.
    writer: tokio::sync::Mutex<Writer>,
}

struct Writer {
    saved: Records,
    /// The names that the daemon imported at its start, until the first list has their IDs.
    imported: Vec<String>,
}

/// Earlier versions have only `started` and `pulled`, and need both after a rollback.
#[derive(Default, Serialize, Deserialize)]
struct File {
    /// Not read, because it names every image that has ever failed to pull.
    started: Vec<String>,
    pulled: Legacy,
    records: Option<Records>,
}

/// A running pull. If it is dropped, the next list of images shows its result.
pub(super) struct Pull<'a> {
    pulls: &'a Pulls,
    id: String,
    /// The IDs of the images that were present when it began.
    present: BTreeSet<String>,
}

impl Pulls {
    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn open(options: &Options) -> io::Result<Self> {
        let file = options.root_dir.join("image-pulls.json");
        let File {
            pulled, records, ..
        } = state_file::read(&file)?;
        let records = records.unwrap_or_else(|| Records::from_legacy(pulled));
        let writer = Writer {
            saved: records.clone(),
            imported: options.eviction.kept_images.clone(),
        }
        .into();
        Ok(Self {
            file,
            verification: options.pulls.verification.clone(),
            records: records.into(),
            writer,
        })
    }

    /// Updates the records from the runtime's images, and writes what has changed.
    pub(crate) async fn sync(&self, cri: &skep_cri::Client) -> anyhow::Result<()> {
        // A pull that holds the lock writes the file, and eviction must not wait for it.
        let Ok(mut writer) = self.writer.try_lock() else {
            return Ok(());
        };
        self.observe(cri, &mut writer).await?;
        Ok(self.save(&mut writer)?)
    }

    /// Whether a pod with these logins may use an image that is on the node.
    pub(super) fn allows(&self, repository: &str, image: &v1::Image, logins: &[Login]) -> bool {
        let mut records = self.records.lock();
        self.verification
            .exempts(repository, records.is_preloaded_in(repository, image))
            || records.verify(&image.id, repository, logins)
    }

    /// Records on disk that a pull begins.
    pub(super) async fn begin(
        &self,
        cri: &skep_cri::Client,
        repository: &str,
    ) -> anyhow::Result<Pull<'_>> {
        let mut writer = self.writer.lock().await;
        let present = self.observe(cri, &mut writer).await?;
        let pull = Pull {
            pulls: self,
            id: format!("{:x}", rand::random::<u64>()),
            present,
        };
        self.records
            .lock()
            .begin(&pull.id, repository, &pull.present);
        self.save(&mut writer)?;
        Ok(pull)
    }

    /// Returns the IDs of the runtime's images.
    async fn observe(
        &self,
        cri: &skep_cri::Client,
        writer: &mut Writer,
    ) -> Result<BTreeSet<String>, skep_cri::Error> {
        let images = cri
            .list_images(v1::ListImagesRequest::default())
            .await?
            .images;
        let mut records = self.records.lock();
        let imported = std::mem::take(&mut writer.imported);
        records.sync(&images);
        for image in &images {
            for name in image
                .repo_tags
                .iter()
                .chain(&image.repo_digests)
                .filter(|name| imported.contains(*name))
            {
                records.set_preloaded(&image.id, name);
            }
        }
        Ok(images.into_iter().map(|image| image.id).collect())
    }

    fn save(&self, writer: &mut Writer) -> io::Result<()> {
        let records = self.records.lock().clone();
        if records != writer.saved {
            let file = File {
                started: Vec::new(),
                pulled: records.to_legacy(),
                records: Some(records.clone()),
            };
            state_file::write(&self.file, &file)?;
            writer.saved = records;
        }
        Ok(())
    }
}

impl Pull<'_> {
    pub(super) async fn succeed(self, image_id: &str, login: Option<Login>) {
        let change = |records: &mut Records| {
            records.succeed(&self.id, image_id, login);
            // A runtime that resolves short names lists the image under another repository.
            if !self.present.contains(image_id) {
                records.set_pulled(image_id);
            }
        };
        self.finish(change).await;
    }

    pub(super) async fn fail(self) {
        self.finish(|records| records.fail(&self.id)).await;
    }

    async fn finish(&self, change: impl FnOnce(&mut Records)) {
        let mut writer = self.pulls.writer.lock().await;
        change(&mut self.pulls.records.lock());
        // Until the next sync, the file has the pull as unfinished, which protects the image.
        if let Err(error) = self.pulls.save(&mut writer) {
            tracing::warn!(%error, "failed to write the image pull records; will retry");
        }
    }
}

impl Drop for Pull<'_> {
    fn drop(&mut self) {
        self.pulls.records.lock().interrupt(&self.id);
    }
}
