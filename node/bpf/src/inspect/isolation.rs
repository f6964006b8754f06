//! The isolation of pods by NetworkPolicies. It has no row in `POLICY`, because the programs deny
//! what no row allows.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use skep_abi::{
    EndpointFlags, FlowVerdict, IDENTITIES, Metric, NAME_POLICY, NAMES, NameKey, PEER_ANYONE,
    POLICY, POLICY_BITS_PEER, POLICY_EGRESS, POLICY_INGRESS, PolicyKey, PolicyPrefix, PolicyRule,
    RECENT,
};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::inspect::selection::IsSelected;

const DIRECTIONS: [(u8, EndpointFlags); 2] = [
    (POLICY_INGRESS, EndpointFlags::INGRESS_POLICY),
    (POLICY_EGRESS, EndpointFlags::EGRESS_POLICY),
];

/// The local pods of one identity, whose traffic in a direction is denied unless a rule allows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Isolation {
    /// Id of the identity.
    pub subject_id: u32,
    /// The identity, as in [`skep_tables::PolicyEntry::subject`].
    pub subject: String,
    /// The address of one of the pods.
    pub pod: IpAddr,
    /// Whether the direction is ingress.
    pub is_ingress: bool,
    /// The packets in the flow history that no rule has matched.
    pub dropped: u64,
}

/// An identity and a direction.
type Subject = (u32, u8);

impl Inspector {
    /// The isolation of the selected identities.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn isolation(&self, is_selected: IsSelected<'_>) -> Result<Vec<Isolation>, Error> {
        let version = self.maps.version()?;
        let mut rows = BTreeMap::new();
        let mut subjects = BTreeMap::new();

        for (pod, flags) in self.enforcement()? {
            let id = self.maps[IDENTITIES].get_at(&pod.into(), version)?.identity;
            let key = NameKey {
                kind: NAME_POLICY,
                id,
            };
            // A pod that is still waiting for its identity has no name.
            let name = self.maps[NAMES].get(&key)?;
            let Some(name) = name.filter(|name| is_selected(name.as_str())) else {
                continue;
            };

            for (direction, flag) in DIRECTIONS {
                if !flags.contains(flag) || self.has_catch_all((id, direction), version)? {
                    continue;
                }
                subjects.insert((pod, direction), (id, direction));
                rows.entry((id, direction)).or_insert_with(|| Isolation {
                    subject_id: id,
                    subject: name.as_str().to_owned(),
                    pod,
                    is_ingress: direction == POLICY_INGRESS,
                    dropped: 0,
                });
            }
        }

        for (subject, dropped) in self.unmatched_drops(&subjects)? {
            rows.entry(subject).and_modify(|row| row.dropped = dropped);
        }
        Ok(rows.into_values().collect())
    }

    /// Whether a rule below the tier Admin, or the default of a pod that is not isolated, matches
    /// every peer and port.
    fn has_catch_all(&self, (subject, direction): Subject, version: u64) -> Result<bool, Error> {
        let prefix = PolicyPrefix {
            bits: POLICY_BITS_PEER,
            key: PolicyKey {
                subject,
                peer: PEER_ANYONE,
                direction,
                ..PolicyKey::default()
            },
        };
        Ok(self.maps[POLICY].get_at(&prefix, version)?.other != PolicyRule::default())
    }

    /// Sums the policy drops in the flow history that no rule denies. `subjects` is by address and
    /// direction.
    fn unmatched_drops(
        &self,
        subjects: &BTreeMap<(IpAddr, u8), Subject>,
    ) -> Result<BTreeMap<Subject, u64>, Error> {
        let mut sums = BTreeMap::new();
        if subjects.is_empty() {
            return Ok(sums);
        }

        for (key, recent) in self.maps[RECENT].dump()? {
            let from = IpAddr::from(key.src);
            let to = SocketAddr::new(key.dst.into(), key.port.get());
            let (reason, end) = if key.reason == Metric::DropIngressPolicy as u32 {
                (Metric::DropIngressPolicy, (to.ip(), POLICY_INGRESS))
            } else if key.reason == Metric::DropEgressPolicy as u32 {
                (Metric::DropEgressPolicy, (from, POLICY_EGRESS))
            } else {
                continue;
            };

            if key.verdict != FlowVerdict::AUDITED
                && let Some(subject) = subjects.get(&end)
                && self
                    .denying_rule((from, to, key.proto), reason, false)?
                    .is_none()
            {
                *sums.entry(*subject).or_default() += u64::from(recent.count);
            }
        }
        Ok(sums)
    }
}
