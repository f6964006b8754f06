//! The volume parameters that are sent to a driver.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Secret, SecretReference};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, TokenRequest};
use kube::Api;
use serde_json::json;
use sha2::{Digest, Sha256};
use skep_csi::v1::VolumeCapability;
use skep_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

use crate::context::SharedContext;
use crate::csi::{Registered, mode_of};
use crate::volume::plugin::MountRequest;
use crate::volume::source::{EXPIRATION_S, create_token};

/// A volume, as its claim or the pod's spec describes it.
#[derive(Default)]
pub(super) struct Volume {
    pub(super) driver: String,
    pub(super) handle: String,
    pub(super) attributes: HashMap<String, String>,
    pub(super) is_read_only: bool,
    /// The volume lives as long as the pod. The driver creates it when it is published.
    pub(super) is_ephemeral: bool,
    /// The volume is attached to the node before it is mounted.
    pub(super) is_attached: bool,
    /// The pod's `fsGroup` is applied to the volume's files.
    pub(super) takes_group: bool,
    pub(super) stage_secret: Option<SecretReference>,
    pub(super) publish_secret: Option<SecretReference>,
    pub(super) expand_secret: Option<SecretReference>,
    /// The volume is republished periodically.
    pub(super) republishes: bool,
    wants_pod: bool,
    token_requests: Vec<TokenRequest>,
    /// The driver gets tokens with the secrets, not with the attributes.
    has_secret_tokens: bool,
    is_block: bool,
    fs_type: String,
    mount_options: Vec<String>,
    access_modes: Vec<String>,
}

impl Volume {
    pub(super) fn of(request: &MountRequest<'_>) -> Result<Self, String> {
        let source = request.source;
        let mut volume = match (
            &source.volume.csi,
            source.persistent.as_ref().and_then(|spec| spec.csi.clone()),
        ) {
            (_, Some(csi)) => Self {
                driver: csi.driver,
                handle: csi.volume_handle,
                attributes: csi
                    .volume_attributes
                    .unwrap_or_default()
                    .into_iter()
                    .collect(),
                is_read_only: source.is_read_only() || csi.read_only == Some(true),
                fs_type: csi.fs_type.unwrap_or_default(),
                stage_secret: csi.node_stage_secret_ref,
                publish_secret: csi.node_publish_secret_ref,
                expand_secret: csi.node_expand_secret_ref,
                ..Self::default()
            },
            (Some(csi), None) => Self {
                driver: csi.driver.clone(),
                handle: ephemeral_handle(request),
                attributes: csi
                    .volume_attributes
                    .clone()
                    .unwrap_or_default()
                    .into_iter()
                    .collect(),
                is_read_only: csi.read_only == Some(true),
                is_ephemeral: true,
                fs_type: csi.fs_type.clone().unwrap_or_default(),
                publish_secret: csi.node_publish_secret_ref.as_ref().map(|secret| {
                    SecretReference {
                        name: Some(secret.name.clone()),
                        namespace: Some(request.key.namespace.clone()),
                    }
                }),
                ..Self::default()
            },
            (None, None) => return Err("the volume has no CSI source".to_owned()),
        };
        volume.is_block = source.is_block();
        volume.mount_options = source.mount_options();
        volume.access_modes = source
            .persistent
            .as_ref()
            .and_then(|spec| spec.access_modes.clone())
            .unwrap_or_default();
        Ok(volume)
    }

    /// Reads the driver's own settings and applies them.
    pub(super) async fn configure(&mut self, client: &kube::Client) -> Result<(), String> {
        let api = Api::<CSIDriver>::all(client.clone());
        let driver = api
            .get_opt(&self.driver)
            .await
            .map_err(|error| format!("cannot read CSIDriver: {}", crate::chain(error)))?;
        self.apply(driver.map(|driver| driver.spec).unwrap_or_default())
    }

    /// The volume's mode, as in a CSIDriver's `volumeLifecycleModes`.
    pub(super) fn lifecycle(&self) -> &'static str {
        if self.is_ephemeral {
            "Ephemeral"
        } else {
            "Persistent"
        }
    }

    fn apply(&mut self, driver: CSIDriverSpec) -> Result<(), String> {
        let lifecycle = self.lifecycle();
        let supported = driver.volume_lifecycle_modes.unwrap_or_default();
        let is_supported = supported.iter().any(|mode| mode == lifecycle)
            || (supported.is_empty() && !self.is_ephemeral);
        if !is_supported {
            let why = match supported.as_slice() {
                [] => "no CSIDriver object".to_owned(),
                supported => format!("only supports {supported:?}"),
            };
            return Err(format!(
                "mounter.SetupAt failed to check volume lifecycle mode: volume mode {lifecycle:?} not supported by driver \
                 {} ({why})",
                self.driver
            ));
        }
        self.is_attached = driver.attach_required != Some(false) && !self.is_ephemeral;
        self.wants_pod = driver.pod_info_on_mount == Some(true);
        self.republishes = driver.requires_republish == Some(true);
        self.token_requests = driver.token_requests.unwrap_or_default();
        self.has_secret_tokens = driver.service_account_token_in_secrets == Some(true);
        let is_exclusive = self
            .access_modes
            .iter()
            .any(|mode| mode.starts_with("ReadWriteOnce"));
        self.takes_group = !self.is_block
            && !self.is_read_only
            && match driver.fs_group_policy.as_deref() {
                Some("None") => false,
                Some("File") => true,
                _ => !self.fs_type.is_empty() && is_exclusive,
            };
        Ok(())
    }

    /// The volume's attributes, and the pod's and its tokens if the driver wants them.
    pub(super) async fn context(
        &self,
        request: &MountRequest<'_>,
    ) -> Result<HashMap<String, String>, String> {
        let mut context = self.attributes.clone();
        if self.wants_pod {
            let account = request
                .pod
                .spec
                .as_ref()
                .and_then(|spec| spec.service_account_name.clone());
            for (name, value) in [
                ("pod.name", request.key.name.clone()),
                ("pod.namespace", request.key.namespace.clone()),
                ("pod.uid", request.key.uid.clone()),
                ("serviceAccount.name", account.unwrap_or_default()),
                ("ephemeral", self.is_ephemeral.to_string()),
            ] {
                context.insert(format!("csi.storage.k8s.io/{name}"), value);
            }
        }
        if !self.has_secret_tokens {
            context.extend(self.tokens(request).await?);
        }
        Ok(context)
    }

    /// The secrets for `NodePublishVolume`.
    pub(super) async fn publish_secrets(
        &self,
        request: &MountRequest<'_>,
    ) -> Result<HashMap<String, String>, String> {
        let mut secrets = secret(request.context, self.publish_secret.as_ref()).await?;
        if self.has_secret_tokens {
            secrets.extend(self.tokens(request).await?);
        }
        Ok(secrets)
    }

    /// The tokens of the pod's service account that the driver wants, by their audience (KEP-2047,
    /// KEP-5538).
    async fn tokens(&self, request: &MountRequest<'_>) -> Result<Option<(String, String)>, String> {
        let mut tokens = serde_json::Map::new();
        for wanted in &self.token_requests {
            let audience = Some(wanted.audience.as_str()).filter(|audience| !audience.is_empty());
            let created = create_token(
                request,
                audience,
                wanted.expiration_seconds.unwrap_or(EXPIRATION_S),
            )
            .await;
            let created = created
                .map_err(|error| format!("failed to fetch token: {}", crate::chain(error)))?;
            let token = json!({
                "token": created.token,
                "expirationTimestamp": created.expiration_timestamp,
            });
            tokens.insert(wanted.audience.clone(), token);
        }
        let text = (!tokens.is_empty()).then(|| serde_json::Value::from(tokens).to_string());
        Ok(text.map(|text| ("csi.storage.k8s.io/serviceAccount.tokens".to_owned(), text)))
    }

    pub(super) fn capability(
        &self,
        driver: &Registered,
        fs_group: Option<u32>,
    ) -> VolumeCapability {
        let mode = self
            .access_modes
            .first()
            .map_or("ReadWriteOnce", String::as_str);
        let mode = mode_of(mode, driver.knows_single_writer);
        let access_type = if self.is_block {
            AccessType::Block(BlockVolume {})
        } else {
            let group = fs_group.filter(|_| driver.sets_group && !self.is_read_only);
            AccessType::Mount(MountVolume {
                fs_type: self.fs_type.clone(),
                mount_flags: self.mount_options.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            })
        };
        VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(access_type),
        }
    }
}

/// The id of a volume in the pod's own spec.
fn ephemeral_handle(request: &MountRequest<'_>) -> String {
    // Earlier versions derived it differently.
    if let Some(record) = super::Record::read(&request.record) {
        return record.volume_handle;
    }
    let digest = Sha256::digest(format!("{}{}", request.key.uid, request.source.volume.name));
    format!(
        "csi-{}",
        digest
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    )
}

/// The content of a Secret. Nothing if there is no reference.
pub(super) async fn secret(
    context: &SharedContext,
    reference: Option<&SecretReference>,
) -> Result<HashMap<String, String>, String> {
    let Some(reference) = reference else {
        return Ok(HashMap::new());
    };
    let namespace = reference.namespace.as_deref().unwrap_or_default();
    let name = reference.name.as_deref().unwrap_or_default();
    let api = Api::<Secret>::namespaced(context.client.clone(), namespace);
    let secret = api.get(name).await.map_err(|error| {
        format!(
            "failed to get secret {namespace}/{name}: {}",
            crate::chain(error)
        )
    })?;
    let text = |(key, value): (String, k8s_openapi::ByteString)| {
        Some((key, String::from_utf8(value.0).ok()?))
    };
    Ok(secret
        .data
        .unwrap_or_default()
        .into_iter()
        .filter_map(text)
        .collect())
}
