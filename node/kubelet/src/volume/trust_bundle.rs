//! The projection `clusterTrustBundle` (KEP-3257). Upstream: `pkg/kubelet/clustertrustbundle`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ClusterTrustBundleProjection, Volume};
use pem::{EncodeConfig, LineEnding, Pem};
use skep_informer::{Informer, Informers};
use skep_kubernetes::selector::matches;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::payload::Credential;
use crate::budget::Budget;

/// The ClusterTrustBundles that the volumes of a pod select. Each source counts 16 KiB more, and
/// each comparison with a label selector 64 bytes per term. Beyond the limit, a volume is not
/// mounted or no longer updated, and the pod gets an Event.
#[doc(alias = "limit")]
const POD_TRUST_BUNDLES_BYTES_MAX: usize = 4 << 20;
const SOURCE_BYTES: usize = 16 << 10;
const TERM_BYTES: usize = 64;
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster's bundles. The watch starts when the first pod needs it.
pub(crate) struct TrustBundles {
    informers: Informers,
    _stop: DropGuard,
}

impl TrustBundles {
    pub(crate) fn new(client: kube::Client) -> Self {
        let stop = CancellationToken::new();
        Self {
            informers: Informers::new(client, stop.clone()),
            _stop: stop.drop_guard(),
        }
    }

    /// The cluster's bundles, if the volume selects any.
    pub(super) async fn synced(
        &self,
        volume: &Volume,
    ) -> Result<Option<Informer<ClusterTrustBundle>>, String> {
        if sources(volume).next().is_none() {
            return Ok(None);
        }
        let bundles: Informer<ClusterTrustBundle> = self.informers.get();
        let synced = tokio::time::timeout(SYNC_TIMEOUT, bundles.synced()).await;
        synced.map_err(|_| "timed out listing ClusterTrustBundles")?;
        Ok(Some(bundles))
    }
}

/// The budget that the volumes of a pod share.
pub(super) fn pod_budget() -> Budget {
    Budget::new(
        POD_TRUST_BUNDLES_BYTES_MAX,
        "the ClusterTrustBundles of a pod",
    )
}

fn sources(volume: &Volume) -> impl Iterator<Item = &ClusterTrustBundleProjection> {
    let projections = volume
        .projected
        .iter()
        .flat_map(|source| source.sources.iter().flatten());
    projections.filter_map(|projection| projection.cluster_trust_bundle.as_ref())
}

/// The files of a volume's `clusterTrustBundle` sources.
pub(super) fn files(
    bundles: &Informer<ClusterTrustBundle>,
    volume: &Volume,
    budget: &mut Budget,
) -> Result<Vec<Credential>, String> {
    let index = bundles.index("signer", |bundle| {
        Vec::from_iter(bundle.spec.signer_name.clone())
    });
    let mut by_signer: HashMap<&str, Vec<Arc<ClusterTrustBundle>>> = HashMap::new();
    let mut files = Vec::new();
    for source in sources(volume) {
        let mut take = |bytes| {
            budget
                .take(bytes)
                .map_err(|exceeded| format!("file {:?} {exceeded}", source.path))
        };
        let selected: Vec<_> = match (&source.name, &source.signer_name, &source.label_selector) {
            (Some(name), ..) => Vec::from_iter(bundles.get("", name)),
            (None, Some(signer), Some(selector)) => {
                let all = by_signer.entry(signer).or_insert_with(|| index.get(signer));
                let expressions = selector.match_expressions.iter().flatten();
                let terms = expressions
                    .map(|term| 1 + term.values.as_ref().map_or(0, Vec::len))
                    .sum::<usize>()
                    + selector.match_labels.iter().flatten().count();
                take(all.len().saturating_mul(terms.max(1) * TERM_BYTES))?;
                all.iter()
                    .filter(|bundle| matches(selector, bundle.metadata.labels.as_ref()))
                    .cloned()
                    .collect()
            }
            _ => Vec::new(),
        };
        if selected.is_empty() && source.optional != Some(true) {
            return Err(match &source.name {
                Some(name) => format!("clustertrustbundle {name:?} not found"),
                None => {
                    "combination of signerName and labelSelector matched zero ClusterTrustBundles"
                        .to_owned()
                }
            });
        }
        take(
            SOURCE_BYTES
                + selected
                    .iter()
                    .map(|bundle| bundle.spec.trust_bundle.len())
                    .sum::<usize>(),
        )?;
        let anchors: BTreeSet<_> = selected
            .iter()
            .flat_map(|bundle| decode(&bundle.spec.trust_bundle))
            .collect();
        let text = anchors
            .into_iter()
            .map(|der| encode("CERTIFICATE", der))
            .collect();
        files.push(Credential {
            path: source.path.clone(),
            text,
        });
    }
    Ok(files)
}

/// The contents of PEM blocks. The API server has checked them with the same parser.
pub(super) fn decode(text: &str) -> impl Iterator<Item = Vec<u8>> + use<> {
    pem::parse_many(text)
        .unwrap_or_default()
        .into_iter()
        .map(Pem::into_contents)
}

/// A PEM block without headers.
pub(super) fn encode(label: &str, der: Vec<u8>) -> String {
    pem::encode_config(
        &Pem::new(label, der),
        EncodeConfig::new().set_line_ending(LineEnding::LF),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn volume(source: &Value) -> Volume {
        from_value(json!({"name": "v", "projected": {"sources": [{"clusterTrustBundle": source}]}}))
            .unwrap()
    }

    #[test]
    fn the_volumes_of_a_pod_share_the_limit() {
        let bundles = Informer::new();
        let mut budget = pod_budget();
        let volume = volume(&json!({"name": "x", "optional": true}));
        let mounted = (0..1000)
            .filter(|_| files(&bundles, &volume, &mut budget).is_ok())
            .count();
        assert_eq!(mounted, 256);
    }

    #[test]
    fn selected_bundles_are_merged_without_duplicates_or_comments() {
        let text = |anchors: &[u8]| {
            anchors
                .iter()
                .map(|byte| encode("CERTIFICATE", vec![*byte]))
                .collect::<String>()
        };
        let bundles = Informer::<ClusterTrustBundle>::new();
        for (name, signer, live, anchors) in [
            ("a", "a.io/s", "yes", [2, 1]),
            ("b", "a.io/s", "yes", [2, 3]),
            ("c", "a.io/s", "no", [4, 5]),
            ("d", "b.io/s", "yes", [6, 7]),
        ] {
            let meta = json!({
                "name": name,
                "uid": name,
                "resourceVersion": "1",
                "labels": {"live": live},
            });
            let spec = json!({
                "signerName": signer,
                "trustBundle": format!("comment\n{}", text(&anchors)),
            });
            bundles.record(from_value(json!({"metadata": meta, "spec": spec})).unwrap());
        }
        let file = |source: Value| {
            files(&bundles, &volume(&source), &mut pod_budget()).map(|mut all| all.remove(0).text)
        };
        let of_signer =
            |selector: Value| file(json!({"signerName": "a.io/s", "labelSelector": selector}));
        assert_eq!(file(json!({"name": "a"})), Ok(text(&[1, 2])));
        assert_eq!(
            of_signer(json!({"matchLabels": {"live": "yes"}})),
            Ok(text(&[1, 2, 3]))
        );
        assert_eq!(of_signer(json!({})), Ok(text(&[1, 2, 3, 4, 5])));
        assert!(of_signer(Value::Null).unwrap_err().contains("matched zero"));
        assert!(
            file(json!({"name": "x"}))
                .unwrap_err()
                .contains("not found")
        );
        assert_eq!(
            file(json!({"name": "x", "optional": true})),
            Ok(String::new())
        );
    }
}
