//! Explains policy verdicts.

use std::net::{IpAddr, SocketAddr};

use skep_abi::{
    Be16, BlockPrefix, EP_EGRESS, EP_INGRESS, Ip, NAME_POLICY, NODE_OWN, PEER_ANY_POD, PEER_ANYONE, POLICY,
    POLICY_ALLOW, POLICY_BITS, POLICY_EGRESS, POLICY_INGRESS, PolicyKey, PolicyPrefix, PolicyRow,
};

use super::frame::Ends;
use super::{Explainer, Step};
use crate::Error;

impl Explainer<'_> {
    /// Adds a step for each direction in which policies select an end of the packet, until one does
    /// not allow it. `from_stack`: the host stack sends the packet to a pod.
    pub(super) fn judge(&self, ends: &Ends, from_stack: bool, steps: &mut Vec<Step>) -> Result<(), Error> {
        let (from, to) = (ends.source.ip(), ends.destination.ip());
        let flags = |address| Ok::<u32, Error>(self.endpoint(address)?.map_or(0, |endpoint| endpoint.flags));
        let is_nodes = from_stack && self.kernel.maps.node_addresses.get(&from.into())? == Some(NODE_OWN);
        let egress = flags(from)? & EP_EGRESS != 0;
        let ingress = flags(to)? & EP_INGRESS != 0 && !is_nodes;
        if egress && !self.judge_direction([from, to], POLICY_EGRESS, ends, steps)? {
            return Ok(());
        }
        if ingress {
            self.judge_direction([to, from], POLICY_INGRESS, ends, steps)?;
        }
        Ok(())
    }

    /// The rows for traffic between a pod and its peer. Returns whether they allow it.
    fn judge_direction(
        &self,
        [own, peer]: [IpAddr; 2],
        direction: u8,
        ends: &Ends,
        steps: &mut Vec<Step>,
    ) -> Result<bool, Error> {
        let is_ingress = direction == POLICY_INGRESS;
        let rows = self.rows(&own.into(), &peer.into(), direction, ends.proto, ends.destination)?;
        let denied = rows.iter().find(|(_, row)| row.verdict != POLICY_ALLOW);
        let deciding = denied.or(rows.first());
        let allowed = denied.is_none() && deciding.is_some();
        let name = if is_ingress { "ingress" } else { "egress" };
        let decision = match deciding {
            Some((_, row)) => {
                let policy = self.name(NAME_POLICY, row.policy);
                let rule = format!("{} {name}[{}]", policy.trim_start_matches("policy "), row.index);
                format!("{} by {rule}", if allowed { "allowed" } else { "denied" })
            }
            None => format!("no rule allows it; selected by {}", or_unknown(&self.policies(own, is_ingress)?)),
        };
        let entries = deciding.into_iter().map(|(key, row)| super::entry(POLICY.name, key, row)).collect();
        steps.push(super::step(&format!("{name} policy of {}", self.pod_name(own)), &decision, entries));
        Ok(allowed)
    }

    /// Matching rows for each peer id, as [`skep_logic::allows`] looks them up.
    fn rows(
        &self,
        own: &Ip,
        peer: &Ip,
        direction: u8,
        proto: u8,
        to: SocketAddr,
    ) -> Result<Vec<(PolicyPrefix, PolicyRow)>, Error> {
        let maps = &self.kernel.maps;
        let subject = maps.identities.get(own)?.unwrap_or_default().identity;
        let ids = maps.identities.get(peer)?.unwrap_or_default();
        let block = maps.blocks.get(&BlockPrefix { bits: 128, addr: peer.0 })?.unwrap_or(0);
        let mut names = vec![PEER_ANYONE];
        if ids.identity != 0 {
            names.push(PEER_ANY_POD);
        }
        names.extend([ids.namespace, ids.identity, block].into_iter().filter(|&id| id != 0));
        let mut rows = Vec::new();
        for peer in names {
            let key = PolicyKey { subject, peer, direction, proto, port: Be16::new(to.port()) };
            let key = PolicyPrefix { bits: POLICY_BITS, key };
            rows.extend(maps.policy.get(&key)?.map(|row| (key, row)));
        }
        Ok(rows)
    }

    /// Names of the policies that select a pod. Without a daemon, those without any rule are not
    /// known.
    pub(super) fn policies(&self, pod: IpAddr, ingress: bool) -> Result<Vec<String>, Error> {
        if let Some(policies) = &self.around.policies {
            return Ok(policies(pod, ingress));
        }
        let subject = self.kernel.maps.identities.get(&pod.into())?.unwrap_or_default().identity;
        let direction = if ingress { POLICY_INGRESS } else { POLICY_EGRESS };
        let rows = self.kernel.maps.policy.dump()?.into_iter();
        let own = rows.filter(|(prefix, _)| prefix.key.subject == subject && prefix.key.direction == direction);
        let names = own.map(|(_, row)| self.name(NAME_POLICY, row.policy).trim_start_matches("policy ").to_owned());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
}

fn or_unknown(names: &[String]) -> String {
    if names.is_empty() { "policies without rules".to_owned() } else { names.join(", ") }
}
