//! Automatic approval of the requests with which a node gets and renews its certificates.

use std::net::IpAddr;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;
use skep_registry::CertificateRequest;

use super::{NODE_CLIENT, NODE_PREFIX, NODE_SERVING, NODES, has_condition, usages};

/// The group that may request a node's first client certificate.
const BOOTSTRAPPERS: &str = "system:bootstrappers";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Approve, with this message.
    Approve(&'static str),
    /// Deny, with this message.
    Deny(&'static str),
    /// Wait until the Node has the requested names and addresses.
    Wait,
    /// This controller does not approve the request.
    Ignore,
}

/// The name of the node that a request is for.
pub(super) fn node_name(csr: &CertificateSigningRequest) -> Option<String> {
    let request = CertificateRequest::from_pem(&csr.spec.request.0).ok()?;
    request
        .common_name
        .strip_prefix(NODE_PREFIX)
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
}

pub(super) fn is_decided(csr: &CertificateSigningRequest) -> bool {
    ["Approved", "Denied", "Failed"]
        .iter()
        .any(|condition| has_condition(csr, condition))
}

/// Approves, denies or defers a request. `node` is the requesting Node.
pub(super) fn approval(csr: &CertificateSigningRequest, node: Option<&Node>) -> Verdict {
    if is_decided(csr) {
        return Verdict::Ignore;
    }
    let Ok(request) = CertificateRequest::from_pem(&csr.spec.request.0) else {
        return Verdict::Ignore;
    };
    if !belongs_to_node(&request) {
        return Verdict::Ignore;
    }
    let user = csr.spec.username.as_deref().unwrap_or_default();
    let is_in = |group: &str| csr.spec.groups.iter().flatten().any(|it| it == group);
    let own = user == request.common_name && is_in(NODES);
    match csr.spec.signer_name.as_str() {
        NODE_CLIENT if !is_for_client(csr, &request) => Verdict::Ignore,
        NODE_CLIENT if own => Verdict::Approve("Auto approving self kubelet client certificate."),
        NODE_CLIENT if is_in(BOOTSTRAPPERS) && node.is_some() => Verdict::Deny(
            "a Node with this name exists. Choose another name, or delete the Node if this machine replaces it",
        ),
        NODE_CLIENT if is_in(BOOTSTRAPPERS) => {
            Verdict::Approve("Auto approving kubelet client certificate.")
        }
        NODE_SERVING if own && is_for_serving(csr, &request) => {
            if has_names(node, &request) {
                Verdict::Approve(
                    "Auto approving kubelet serving certificate for the node's own addresses.",
                )
            } else {
                Verdict::Wait
            }
        }
        _ => Verdict::Ignore,
    }
}

fn belongs_to_node(request: &CertificateRequest) -> bool {
    request.organizations == [NODES]
        && request.emails.is_empty()
        && request.uris.is_empty()
        && request
            .common_name
            .strip_prefix(NODE_PREFIX)
            .is_some_and(|name| skep_registry::dns1123_subdomain(name).is_empty())
}

/// Whether the request has exactly the expected usages; `key encipherment` is optional.
fn has_usages(csr: &CertificateSigningRequest, purpose: &str) -> bool {
    let mut usages = usages(csr);
    usages.retain(|usage| *usage != "key encipherment");
    usages.sort_unstable();
    let mut wanted = ["digital signature", purpose];
    wanted.sort_unstable();
    usages == wanted
}

pub(super) fn is_for_client(csr: &CertificateSigningRequest, request: &CertificateRequest) -> bool {
    let nameless = request.dns_names.is_empty() && request.addresses.is_empty();
    belongs_to_node(request) && nameless && has_usages(csr, "client auth")
}

pub(super) fn is_for_serving(
    csr: &CertificateSigningRequest,
    request: &CertificateRequest,
) -> bool {
    let named = !request.dns_names.is_empty() || !request.addresses.is_empty();
    belongs_to_node(request) && named && has_usages(csr, "server auth")
}

/// Whether the Node has every name and address of the request.
fn has_names(node: Option<&Node>, request: &CertificateRequest) -> bool {
    let Some(node) = node else { return false };
    let addresses = || {
        node.status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten())
    };
    let address = |wanted: &IpAddr| {
        addresses().any(|one| {
            one.type_.ends_with("IP") && one.address.parse::<IpAddr>().is_ok_and(|it| it == *wanted)
        })
    };
    // A cloud may replace the node's name among its addresses.
    let name = |wanted: &String| {
        node.metadata.name.as_ref() == Some(wanted)
            || addresses().any(|one| {
                matches!(
                    one.type_.as_str(),
                    "Hostname" | "InternalDNS" | "ExternalDNS"
                ) && one.address == *wanted
            })
    };
    request.addresses.iter().all(address) && request.dns_names.iter().all(name)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};
    use serde_json::json;

    use super::*;

    fn request(user: &str, group: &str, names: &[&str], addresses: &[&str]) -> ByteString {
        let mut params = CertificateParams::new(
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>(),
        )
        .unwrap();
        params.subject_alt_names.extend(
            addresses
                .iter()
                .map(|address| SanType::IpAddress(address.parse().unwrap())),
        );
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, group);
        params.distinguished_name.push(DnType::CommonName, user);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        ByteString(
            params
                .serialize_request(&key)
                .unwrap()
                .pem()
                .unwrap()
                .into_bytes(),
        )
    }

    fn csr(
        signer: &str,
        who: (&str, &str),
        usages: &[&str],
        request: ByteString,
    ) -> CertificateSigningRequest {
        let mut csr = CertificateSigningRequest::default();
        csr.spec.signer_name = signer.to_owned();
        csr.spec.username = Some(who.0.to_owned());
        csr.spec.groups = Some(vec![who.1.to_owned(), "system:authenticated".to_owned()]);
        csr.spec.usages = Some(usages.iter().map(|usage| (*usage).to_owned()).collect());
        csr.spec.request = request;
        csr
    }

    const TOKEN: (&str, &str) = ("system:bootstrap:abcdef", BOOTSTRAPPERS);
    const A: (&str, &str) = ("system:node:a", NODES);
    const CLIENT: &[&str] = &["client auth", "digital signature"];
    const SERVING: &[&str] = &["server auth", "digital signature", "key encipherment"];

    #[test]
    fn a_name_that_no_node_can_have_is_not_approved() {
        for name in ["system:node:", "system:node:a,b", "system:node:A"] {
            let request = csr(NODE_CLIENT, TOKEN, CLIENT, request(name, NODES, &[], &[]));
            assert!(matches!(approval(&request, None), Verdict::Ignore));
        }
    }

    #[test]
    fn first_and_own_client_certificates_are_approved() {
        let client = |who, usages| {
            csr(
                NODE_CLIENT,
                who,
                usages,
                request("system:node:a", NODES, &[], &[]),
            )
        };
        assert!(matches!(
            approval(&client(TOKEN, CLIENT), None),
            Verdict::Approve(_)
        ));
        let registered = Node::default();
        assert!(matches!(
            approval(&client(TOKEN, CLIENT), Some(&registered)),
            Verdict::Deny(_)
        ));
        assert!(matches!(
            approval(&client(A, CLIENT), Some(&registered)),
            Verdict::Approve(_)
        ));
        assert_eq!(
            approval(&client(("system:node:b", NODES), CLIENT), None),
            Verdict::Ignore,
            "another node's"
        );
        assert_eq!(
            approval(&client(("jane", "people"), CLIENT), None),
            Verdict::Ignore
        );
        assert_eq!(
            approval(&client(TOKEN, SERVING), None),
            Verdict::Ignore,
            "usages"
        );
        let masters = csr(
            NODE_CLIENT,
            TOKEN,
            CLIENT,
            request("system:node:a", "system:masters", &[], &[]),
        );
        assert_eq!(approval(&masters, None), Verdict::Ignore);
        let named = csr(
            NODE_CLIENT,
            TOKEN,
            CLIENT,
            request("system:node:a", NODES, &["kubernetes"], &[]),
        );
        assert_eq!(approval(&named, None), Verdict::Ignore);
        let mut denied = client(TOKEN, CLIENT);
        denied.status =
            skep_codec::from_value(json!({"conditions": [{"type": "Denied", "status": "True"}]}))
                .unwrap();
        assert_eq!(approval(&denied, None), Verdict::Ignore);
    }

    #[test]
    fn serving_certificates_are_for_the_nodes_own_addresses() {
        let addresses = json!([
            {"type": "InternalIP", "address": "192.0.2.1"},
            {"type": "Hostname", "address": "a"},
        ]);
        let node: Node =
            skep_codec::from_value(json!({"status": {"addresses": addresses}})).unwrap();
        let serving = |who, names: &[&str], addresses: &[&str]| {
            csr(
                NODE_SERVING,
                who,
                SERVING,
                request("system:node:a", NODES, names, addresses),
            )
        };
        assert!(matches!(
            approval(&serving(A, &["a"], &["192.0.2.1"]), Some(&node)),
            Verdict::Approve(_)
        ));
        assert_eq!(
            approval(&serving(A, &["a"], &["192.0.2.1"]), None),
            Verdict::Wait
        );
        assert_eq!(
            approval(&serving(A, &[], &["192.0.2.1", "192.0.2.2"]), Some(&node)),
            Verdict::Wait
        );
        assert_eq!(
            approval(&serving(A, &["kubernetes"], &[]), Some(&node)),
            Verdict::Wait
        );
        assert_eq!(
            approval(&serving(TOKEN, &["a"], &["192.0.2.1"]), Some(&node)),
            Verdict::Ignore
        );
        assert_eq!(
            approval(&serving(A, &[], &[]), Some(&node)),
            Verdict::Ignore
        );
    }
}
