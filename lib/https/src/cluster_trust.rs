//! The key rotation state that servers publish to nodes and controllers (ADR 296).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use x509_parser::pem::parse_x509_pem;

/// The path at which an API server serves its [`ClusterTrust`], as JSON.
pub const TRUST_PATH: &str = "/skep/trust";
/// The annotation of a Node with the [`ClusterTrust::version`] that its certificates and its pods'
/// tokens follow.
pub const TRUST_ANNOTATION: &str = "skep.io/ca-rotation";
/// The annotation of a service account's token Secret with the [`crate::sha256_hex`] of the token
/// that a rotation replaced. That token works until its key is dropped.
pub const PREVIOUS_TOKEN_ANNOTATION: &str = "skep.io/previous-token-sha256";

/// The cluster's public keys. Only the bundle is set until the first rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterTrust {
    /// The latest rotation and its phase, `ID/PHASE`.
    pub version: String,
    /// The CAs of the API server and its clients, in PEM. The first one signs.
    pub ca_bundle: String,
    /// The distinguished names of CAs that no longer sign.
    pub retired_issuers: Vec<String>,
    /// The `kid` of the key that signs service account tokens.
    pub token_key_id: String,
}

impl ClusterTrust {
    /// Whether the first certificate in PEM is from a retired CA.
    #[must_use]
    pub fn is_stale_certificate(&self, pem: &[u8]) -> bool {
        let issuer = parse_x509_pem(pem)
            .ok()
            .and_then(|(_, block)| Some(block.parse_x509().ok()?.issuer().to_string()));
        issuer.is_some_and(|issuer| self.retired_issuers.contains(&issuer))
    }

    /// Whether a JWT names a key other than the current signing key.
    #[must_use]
    pub fn is_stale_token(&self, token: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct Header {
            kid: String,
        }
        let header = || {
            URL_SAFE_NO_PAD
                .decode(token.split(|byte| *byte == b'.').next()?)
                .ok()
        };
        let header = || serde_json::from_slice::<Header>(&header()?).ok();
        !self.token_key_id.is_empty()
            && header().is_some_and(|header| header.kid != self.token_key_id)
    }
}
