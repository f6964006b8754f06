//! Which names of a request go into its certificate.

use rcgen::{CertificateParams, DnType, SanType};

/// The arc of X.520's attribute types, such as the street address.
const X520: [u64; 3] = [2, 5, 4];

/// Keeps the standard attributes of the subject, and the alternative names that upstream's signer
/// copies: DNS names, IP addresses, email addresses and URIs. Nothing has checked the others.
pub(crate) fn keep_standard_names(params: &mut CertificateParams) {
    let is_other = |kind: &&DnType| matches!(kind, DnType::CustomDnType(oid) if !oid.starts_with(&X520));
    let others: Vec<DnType> =
        params.distinguished_name.iter().map(|(kind, _)| kind).filter(is_other).cloned().collect();
    for kind in others {
        params.distinguished_name.remove(kind);
    }
    params.subject_alt_names.retain(|name| !matches!(name, SanType::OtherName(_)));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_standard_names_are_kept() {
        let mut standard = CertificateParams::new(["node.test".to_owned()]).unwrap();
        standard.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 9]), "street");
        let mut params = standard.clone();
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 999, 1]), "example");
        params.subject_alt_names.push(SanType::OtherName((vec![2, 999, 2], "example".into())));
        keep_standard_names(&mut params);
        assert_eq!(params, standard);
    }
}
