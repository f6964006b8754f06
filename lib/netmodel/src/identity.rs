//! Security identities: numeric IDs for pods that policies cannot tell apart.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;

use k8s_openapi::api::core::v1::{Container, Pod};
use sha2::{Digest as _, Sha256};

use crate::id_sequence::IdSequence;

/// Labels of an object.
pub(crate) type Labels = BTreeMap<String, String>;

/// Every address, inside the cluster or not.
pub const ANYONE: u32 = 0;
/// Every pod of every namespace.
pub const ANY_POD: u32 = 1;
/// The node itself, as a subject.
pub const NODE: u32 = 2;
/// The rule for the node's failsafe ports.
pub(crate) const FAILSAFE: u32 = 3;
/// Every address of a pod CIDR that has no identity. It matches every Deny for pods (ADR 333).
pub(crate) const UNKNOWN_POD: u32 = 4;
/// The addresses of other nodes, for the host ports of denied pods.
pub(crate) const OTHER_NODES: u32 = 5;
/// Lower ids are reserved.
const ID_MIN: u32 = 16;

/// The maximum length of an identity's text before it is truncated.
const TEXT_LEN_MAX: usize = 240;

/// A pod as policies see it. Every policy treats two pods with the same identity alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Identity {
    pub(crate) namespace: String,
    pub(crate) labels: Labels,
    /// Port numbers by name and protocol, because rules may use the names of a pod's ports.
    pub(crate) ports: BTreeMap<(String, u8), u16>,
    /// The protocol, number and container port of each host port.
    pub(crate) host_ports: BTreeSet<(u8, u16, u16)>,
}

impl Identity {
    pub(crate) fn of(namespace: &str, pod: &Pod) -> Self {
        let spec = pod.spec.as_ref();
        // Other init containers have exited before the pod serves anything.
        let sidecar = |one: &&Container| one.restart_policy.as_deref() == Some("Always");
        let sidecars = spec
            .into_iter()
            .flat_map(|spec| spec.init_containers.iter().flatten())
            .filter(sidecar);
        let containers = spec
            .into_iter()
            .flat_map(|spec| spec.containers.iter())
            .chain(sidecars);

        let mut ports = BTreeMap::new();
        let mut host_ports = BTreeSet::new();
        for port in containers.flat_map(|one| one.ports.iter().flatten()) {
            let Ok(number) = u16::try_from(port.container_port) else {
                continue;
            };
            let Some(proto) = proto_number(port.protocol.as_deref()) else {
                continue;
            };
            if let Some(name) = &port.name {
                // If containers repeat a name, the first one counts, as for a Service's target
                // port.
                ports.entry((name.clone(), proto)).or_insert(number);
            }
            // A host port of 0 means none.
            if let Some(Ok(host @ 1..)) = port.host_port.map(u16::try_from) {
                host_ports.insert((proto, host, number));
            }
        }

        let labels = pod.metadata.labels.clone().unwrap_or_default();
        Self {
            namespace: namespace.to_owned(),
            labels,
            ports,
            host_ports,
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pods {}{{", self.namespace)?;
        for (index, (key, value)) in self.labels.iter().enumerate() {
            write!(f, "{}{key}={value}", if index == 0 { "" } else { "," })?;
        }
        f.write_str("}")?;

        // Equal texts share an id, so the text must have every field.
        for (proto, host, number) in &self.host_ports {
            write!(f, " host:{host}={number}/{proto}")?;
        }
        for ((name, proto), number) in &self.ports {
            write!(f, " {name}={number}/{proto}")?;
        }
        Ok(())
    }
}

/// IANA numbers of TCP, UDP and SCTP.
pub(crate) const PROTOCOLS: [u8; 3] = [6, 17, 132];

/// IANA number of a protocol that policies support; TCP if there is none.
pub(crate) fn proto_number(name: Option<&str>) -> Option<u8> {
    match name {
        None | Some("TCP") => Some(6),
        Some("UDP") => Some(17),
        Some("SCTP") => Some(132),
        Some(_) => None,
    }
}

/// The ids of identities, namespaces, address blocks, domain names and policies, by their texts.
#[derive(Debug)]
pub(crate) struct Ids {
    pub(crate) sequence: IdSequence,
    by_text: HashMap<String, u32>,
    /// Ids in the kernel's tables that this daemon has not needed yet. They keep their texts.
    former: HashMap<String, u32>,
    /// The values of `by_text` and of `former`, which the sequence skips after it has wrapped.
    used: HashSet<u32>,
}

impl Ids {
    /// `former` has the ids in the kernel's tables. The sequence starts after the highest one.
    pub(crate) fn new(former: impl IntoIterator<Item = (u32, String)>) -> Self {
        let (used, former): (HashSet<_>, _) = former
            .into_iter()
            .map(|(id, text)| (id, (text, id)))
            .unzip();
        let highest = used.iter().copied().max().unwrap_or(0);
        Self {
            sequence: IdSequence::after(highest),
            by_text: HashMap::new(),
            former,
            used,
        }
    }

    /// The ID of a text that [`shorten`] returned.
    pub(crate) fn allocate(&mut self, text: &str) -> u32 {
        if let Some(&id) = self.by_text.get(text) {
            return id;
        }

        // After a restart, a text gets the id that the kernel's rows already use for it.
        let id = self.former.remove(text).unwrap_or_else(|| {
            self.sequence
                .allocate(|id| id >= ID_MIN && !self.used.contains(&id))
        });
        self.used.insert(id);
        self.by_text.insert(text.to_owned(), id);
        id
    }

    pub(crate) fn release(&mut self, text: &str) {
        if let Some(id) = self.by_text.remove(text) {
            self.used.remove(&id);
        }
    }
}

/// The text for the kernel's names map. A long text is truncated and gets a hash. Equal texts
/// share an ID and tenants choose labels, so the hash must resist collisions.
pub(crate) fn shorten(text: String) -> String {
    if text.len() <= TEXT_LEN_MAX {
        return text;
    }

    let hash = Sha256::digest(&text)
        .iter()
        .take(20)
        .map(|byte| format!("{byte:02x}"))
        .collect::<String>();
    let kept_len = text.floor_char_boundary(TEXT_LEN_MAX - hash.len() - "...#".len());
    format!("{}...#{hash}", &text[..kept_len])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_stay_with_their_texts_and_are_given_once() {
        let mut ids = Ids::new([(20, "a".to_owned()), (30, "b".to_owned())]);
        assert_eq!(
            (ids.allocate("b"), ids.allocate("c"), ids.allocate("b")),
            (30, 31, 30)
        );
        ids.release("b");
        assert_eq!((ids.allocate("b"), ids.allocate("a")), (32, 20));
    }

    #[test]
    fn ids_wrap_around_those_that_are_reserved_or_in_use() {
        let mut ids = Ids::new([16, 18, u32::MAX - 1].map(|id| (id, String::new())));
        assert_eq!(
            ["a", "b", "c"].map(|text| ids.allocate(text)),
            [u32::MAX, 17, 19]
        );
        ids.release("c");
        ids.sequence = IdSequence::after(u32::MAX - 2);
        assert_eq!(ids.allocate("d"), 19);
        assert_eq!(Ids::new([(u32::MAX, String::new())]).allocate("a"), ID_MIN);
    }

    #[test]
    fn long_texts_differ_when_cut() {
        let a = shorten("x".repeat(300));
        let b = shorten("x".repeat(301));
        assert!(a != b && a.len() <= TEXT_LEN_MAX && a.starts_with("xxx"));
        assert_eq!(shorten("short".to_owned()), "short");
    }
}
