//! Configuration files that are reloaded on change.

use std::fmt::Display;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use skep_telemetry::{Component, Counter, Family, Labels};
use tokio_util::sync::CancellationToken;

use crate::options::Error;

/// The interval at which a file is checked for changes.
const INTERVAL: Duration = Duration::from_secs(2);

static RELOADS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::ApiServer.registry().counters(
        "apiserver_config_file_reloads",
        "Configuration reloads by name and status",
    )
});

/// The parsed content of a file, kept up to date until `stop`.
pub(crate) fn live<T, E>(
    path: &Path,
    stop: &CancellationToken,
    parse: impl Fn(&str) -> Result<T, E> + Send + Sync + 'static,
) -> Result<Arc<ArcSwap<T>>, Error>
where
    T: Send + Sync + 'static,
    E: Display + 'static,
{
    let (file, parsed) = ConfigFile::read(path, &parse)?;
    let live = Arc::new(ArcSwap::from_pointee(parsed));
    let shared = Arc::clone(&live);
    file.follow(stop, parse, move |parsed| {
        shared.store(Arc::new(parsed));
        std::future::ready(())
    });
    Ok(live)
}

/// A file, with the text that was read last.
pub(crate) struct ConfigFile {
    path: PathBuf,
    text: String,
}

impl ConfigFile {
    /// Reads a file at startup, where an invalid file is fatal.
    pub(crate) fn read<T, E: Display>(
        path: &Path,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<(Self, T), Error> {
        let config_error = |reason: String| Error::ConfigFile {
            path: path.to_owned(),
            reason,
        };
        let text =
            std::fs::read_to_string(path).map_err(|error| config_error(error.to_string()))?;
        let parsed = parse(&text).map_err(|error| config_error(error.to_string()))?;
        Ok((
            Self {
                path: path.to_owned(),
                text,
            },
            parsed,
        ))
    }

    /// Applies each change until `stop`. An invalid file is logged, and the previous configuration
    /// stays in effect.
    pub(crate) fn follow<T, E, F>(
        mut self,
        stop: &CancellationToken,
        parse: impl Fn(&str) -> Result<T, E> + Send + Sync + 'static,
        apply: impl Fn(T) -> F + Send + Sync + 'static,
    ) where
        T: Send + 'static,
        E: Display + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let follow = async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                // An editor may be replacing the file.
                let Ok(text) = tokio::fs::read_to_string(&self.path).await else {
                    continue;
                };
                if text == self.text {
                    continue;
                }
                self.text = text;
                let parsed =
                    skep_supervisor::catch(|| parse(&self.text).map_err(|error| error.to_string()));
                let parsed = parsed.unwrap_or_else(|panic| Err(panic.to_string()));
                let status = if parsed.is_ok() { "success" } else { "failure" };
                let name = self
                    .path
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned();
                RELOADS
                    .get_or_create(&vec![("file", name), ("status", status.to_owned())])
                    .inc();
                match parsed {
                    Ok(parsed) => {
                        apply(parsed).await;
                        tracing::info!(file = %self.path.display(), "reloaded configuration file");
                    }
                    Err(error) => tracing::error!(
                        file = %self.path.display(),
                        error,
                        "failed to reload configuration file; keeping the previous configuration"
                    ),
                }
            }
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(follow));
    }
}
