//! Lists the objects of a check, as its user. Runs on the check's own thread, and blocks it.

use std::time::Duration;

use http::StatusCode;
use jiff::Timestamp;
use skep_netcheck::{Cluster, Kind};
use tokio::runtime::Handle;

use super::report::Report;
use crate::api::{Api, ApiError, internal};
use crate::escape::query;
use crate::summary::Summary;

/// The bytes of objects that the dashboard reads for one check. A larger cluster is checked one
/// namespace at a time, and a larger namespace is not checked.
#[doc(alias = "limit")]
const CHECK_BYTES_MAX: usize = 128 << 20;

const PAGE_LEN: &str = "500";
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads objects into a [`Cluster`].
pub(super) struct Lister {
    api: Api,
    runtime: Handle,
    /// No other kind is read, even if the user gains the permission meanwhile.
    allowed: Vec<Kind>,
}

/// The objects exceed [`CHECK_BYTES_MAX`].
struct TooLarge;

/// The objects of one check so far.
struct Listing<'a> {
    namespace: Option<&'a str>,
    cluster: Cluster,
    bytes_left: usize,
    forbidden: Vec<Kind>,
    failed: Vec<Kind>,
}

impl Lister {
    pub(super) fn new(api: Api, runtime: Handle, allowed: Vec<Kind>) -> Self {
        Self {
            api,
            runtime,
            allowed,
        }
    }

    /// Checks a namespace, or the cluster.
    pub(super) fn report(mut self, namespace: Option<&str>, summary: &Summary) -> Report {
        let mut report = Report::new(Timestamp::now());
        match (self.check(namespace, &mut report), namespace) {
            (Ok(()), _) => {}
            (Err(TooLarge), Some(name)) => report.too_large.push(name.to_owned()),
            // One large namespace must not hide the findings of the others.
            (Err(TooLarge), None) => {
                report.is_by_namespace = true;
                // Cluster-scoped kinds would be listed again for each namespace.
                self.allowed.retain(|kind| kind.is_namespaced());
                for name in summary.namespaces() {
                    if self.check(Some(&name), &mut report).is_err() {
                        report.too_large.push(name);
                    }
                }
            }
        }
        report.sorted()
    }

    fn check(&self, namespace: Option<&str>, report: &mut Report) -> Result<(), TooLarge> {
        let mut listing = Listing {
            namespace,
            cluster: Cluster::new(namespace),
            bytes_left: CHECK_BYTES_MAX,
            forbidden: Vec::new(),
            failed: Vec::new(),
        };
        for kind in Kind::CHECKED.into_iter().chain(Kind::BACKENDS) {
            self.list(kind, &mut listing)?;
        }
        for kind in listing.cluster.referenced() {
            self.list(kind, &mut listing)?;
        }

        report.add(&listing.cluster, namespace);
        report.forbidden.extend(listing.forbidden);
        report.failed.extend(listing.failed);
        Ok(())
    }

    fn list(&self, kind: Kind, listing: &mut Listing<'_>) -> Result<(), TooLarge> {
        if !self.allowed.contains(&kind) {
            listing.forbidden.push(kind);
            return Ok(());
        }

        let Err(error) = self.pages(kind, listing) else {
            return Ok(());
        };
        match error.code {
            StatusCode::PAYLOAD_TOO_LARGE => return Err(TooLarge),
            // The CRD is not installed.
            StatusCode::NOT_FOUND if kind.is_custom() => {}
            _ => {
                tracing::debug!(?kind, error.message, "failed to list objects for a check");
                listing.failed.push(kind);
            }
        }
        Ok(())
    }

    fn pages(&self, kind: Kind, listing: &mut Listing<'_>) -> Result<(), ApiError> {
        let path = resource(kind).list_path(listing.namespace);
        let mut next = Some(String::new());
        while let Some(token) = next {
            let parameters = query(&[("limit", PAGE_LEN), ("continue", &token)]);
            let page = self.page(kind, format!("{path}{parameters}"), listing.bytes_left)?;
            listing.bytes_left -= page.len();

            let page = str::from_utf8(&page).map_err(internal)?;
            next = listing.cluster.add(kind, page).map_err(internal)?;
        }
        Ok(())
    }

    fn page(&self, kind: Kind, path: String, bytes_max: usize) -> Result<Vec<u8>, ApiError> {
        let api = self.api.clone();
        // The request runs on the runtime's workers. Threads that it started from this one would
        // inherit the low priority.
        let request = self.runtime.spawn(async move {
            let page = api.page(&path, kind.is_metadata_only(), bytes_max);
            let page = tokio::time::timeout(PAGE_TIMEOUT, page).await;
            page.map_err(internal)?
        });
        self.runtime.block_on(request).map_err(internal)?
    }
}

/// The resource of a kind that checks read.
pub(super) fn resource(kind: Kind) -> crate::kind::Kind<'static> {
    let (api, plural) = kind.resource();
    crate::kind::Kind::other(plural, "", (api, plural), kind.is_namespaced())
}
