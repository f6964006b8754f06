//! Reads the policy tables, and compares tables with their desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use skep_abi::{
    ACTION_DENY, BLOCK_BITS_OWNER, BLOCK_OF_CLUSTER, BLOCKS, Be16, BlockKey, BlockPrefix,
    ConfigFlags, DOMAINS, ENDPOINTS, EndpointFlags, IDENTITIES, Ip, Metric, NAME_POLICY, NAMES,
    NODE_ADDRS, NODE_OWN, NODE_SECONDARY, NameKey, PEER_ANY_POD, PEER_ANYONE, PEER_OTHER_NODES,
    PEER_UNKNOWN_POD, POLICY, POLICY_AUDIT, POLICY_BITS, POLICY_EGRESS, POLICY_HITS,
    POLICY_INGRESS, PolicyKey, PolicyPrefix, PolicyRow, PolicyRule, PrefixKey, RemoteFlags,
    SNAT_ADDRS, SUBJECT_NODE,
};
use skep_netmodel::{PolicyState, ServiceSpec};
use skep_tables::{
    Difference, IdentityEntry, PolicyDump, PolicyEntry, decode_identities, decode_policy,
    rule_text, verify_node_addresses, verify_policy, verify_services,
};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::clock::now_s;

impl Inspector {
    /// Ids of the policy tables, with their texts.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn policy_ids(&self) -> Result<Vec<(u32, String)>, Error> {
        Ok(self.names(NAME_POLICY)?.into_iter().collect())
    }

    /// The rules in the rows of `POLICY`.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn policy(&self) -> Result<Vec<PolicyEntry>, Error> {
        let hits = self.maps[POLICY_HITS].dump_per_cpu()?.into_iter();
        let hits = hits
            .map(|(rule, per_cpu)| (rule, per_cpu.iter().sum()))
            .collect();
        Ok(decode_policy(&self.policy_dump()?, &hits))
    }

    /// Pods and address blocks with their ids.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn identities(&self) -> Result<Vec<IdentityEntry>, Error> {
        Ok(decode_identities(&self.policy_dump()?))
    }

    /// Differences between the policy tables and a state.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn verify_policy(&self, state: &PolicyState) -> Result<Vec<Difference>, Error> {
        Ok(verify_policy(state, &self.policy_dump()?))
    }

    /// Differences between the service tables and the services.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn verify_services<'a>(
        &self,
        specs: impl IntoIterator<Item = &'a ServiceSpec>,
    ) -> Result<Vec<Difference>, Error> {
        Ok(verify_services(specs, &self.dump()?))
    }

    /// Differences between the node's addresses in the table and the real ones.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn verify_node_addresses(&self, addresses: &[IpAddr]) -> Result<Vec<Difference>, Error> {
        Ok(verify_node_addresses(addresses, &self.node_addresses()?))
    }

    /// The rule that has denied a connection, as [`rule_text`] writes it. `reason` is a drop
    /// reason. With `is_audit`, the rule that would. `proto` is an IANA number.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn denying_rule(
        &self,
        (from, to, proto): (IpAddr, SocketAddr, u8),
        reason: Metric,
        is_audit: bool,
    ) -> Result<Option<String>, Error> {
        let (is_node, direction) = match reason {
            Metric::DropIngressPolicy => (false, POLICY_INGRESS),
            Metric::DropEgressPolicy => (false, POLICY_EGRESS),
            Metric::DropNodeIngressPolicy => (true, POLICY_INGRESS),
            Metric::DropNodeEgressPolicy => (true, POLICY_EGRESS),
            _ => return Ok(None),
        };

        let direction = direction | if is_audit { POLICY_AUDIT } else { 0 };
        let rows = self
            .matching_rows((from, to, proto), direction, is_node)?
            .into_iter()
            .map(|(_, row)| row);
        let rule = rows.fold(PolicyRow::default(), PolicyRow::merge).decider();
        (rule.action() == ACTION_DENY)
            .then(|| self.rule_text(rule, direction))
            .transpose()
    }

    pub(crate) fn rule_text(&self, rule: PolicyRule, direction: u8) -> Result<String, Error> {
        let name = self.maps[NAMES]
            .get(&NameKey {
                kind: NAME_POLICY,
                id: rule.policy,
            })?
            .unwrap_or_default();
        Ok(rule_text(rule, name.as_str(), direction))
    }

    /// The rows that match a connection, as [`skep_logic::allows`] looks them up.
    pub(crate) fn matching_rows(
        &self,
        (from, to, proto): (IpAddr, SocketAddr, u8),
        direction: u8,
        is_node: bool,
    ) -> Result<Vec<(PolicyPrefix, PolicyRow)>, Error> {
        let maps = &self.maps;
        let version = self.maps.version()?;
        let port = Be16::new(to.port());
        let [own, addr] = if direction & POLICY_EGRESS == 0 {
            [to.ip(), from]
        } else {
            [from, to.ip()]
        }
        .map(Ip::from);
        let pod = maps[IDENTITIES].get_at(&own, version)?;
        let (subject, namespace) = if is_node {
            (SUBJECT_NODE, 0)
        } else {
            (pod.identity, pod.namespace)
        };

        let peer = maps[IDENTITIES]
            .get_at(&addr, version)?
            .in_connection(false);
        // A sender's SNAT address stands for its node.
        let addr = match maps[SNAT_ADDRS].get(&PrefixKey { bits: 128, addr })? {
            Some(node) if peer.identity == 0 && direction & POLICY_EGRESS == 0 => node,
            _ => addr,
        };

        let block = |owner| {
            maps[BLOCKS].get_at(
                &BlockPrefix {
                    bits: BLOCK_BITS_OWNER + 128,
                    key: BlockKey { owner, addr },
                },
                version,
            )
        };

        let mut peers = BTreeSet::from([
            PEER_ANYONE,
            peer.namespace,
            peer.identity,
            block(namespace)?,
        ]);
        peers.insert(
            match maps.remote_flags(addr)? & (RemoteFlags::PODS | RemoteFlags::NODE) {
                _ if peer.identity != 0 => PEER_ANY_POD,
                RemoteFlags::PODS => PEER_UNKNOWN_POD,
                _ if self.is_chained_pod_ip(&addr)? => PEER_UNKNOWN_POD,
                RemoteFlags::NODE if maps[NODE_ADDRS].get(&addr)? != Some(NODE_OWN) => {
                    PEER_OTHER_NODES
                }
                _ => PEER_ANYONE,
            },
        );

        // Cluster-wide CIDRs and domain names only match for egress, and for the node.
        if is_node || direction & POLICY_EGRESS != 0 {
            peers.insert(block(BLOCK_OF_CLUSTER)?);
            peers.extend(
                self.resolved_by(own, addr)?
                    .into_iter()
                    .flat_map(|value| value.patterns_at(now_s())),
            );
        }

        let mut rows = Vec::new();
        for peer in peers {
            let key = PolicyPrefix {
                bits: POLICY_BITS,
                key: PolicyKey {
                    subject,
                    peer,
                    direction,
                    proto,
                    port,
                },
            };
            rows.extend(maps[POLICY].get(&key)?.map(|row| (key, row.at(version))));
        }
        Ok(rows)
    }

    /// Whether the host may reach its pods from an address, past their ingress policies.
    pub(crate) fn is_node_for_pods(&self, addr: &Ip) -> Result<bool, Error> {
        Ok(match self.maps[NODE_ADDRS].get(addr)? {
            Some(NODE_OWN) => true,
            Some(NODE_SECONDARY) => self.config()?.flags.contains(ConfigFlags::CHAINED),
            _ => false,
        })
    }

    /// Whether an address is in the ranges from which another CNI serves the cluster's pods.
    fn is_chained_pod_ip(&self, addr: &Ip) -> Result<bool, Error> {
        let config = self.config()?;
        Ok(config.flags.contains(ConfigFlags::CHAINED)
            && config.is_in_pod_cidr(addr, addr.is_v4()) == Some(true)
            && !self.is_node_for_pods(addr)?)
    }

    pub(crate) fn policy_dump(&self) -> Result<PolicyDump, Error> {
        let maps = &self.maps;
        let version = self.maps.version()?;
        let peers = maps[IDENTITIES].dump_at(version)?;
        Ok(PolicyDump {
            names: self
                .names(NAME_POLICY)?
                .into_iter()
                .collect::<BTreeMap<_, _>>(),
            rows: maps[POLICY].dump_at(version)?.collect(),
            peers: peers.collect(),
            domains: maps[DOMAINS]
                .dump()?
                .into_iter()
                .map(|(name, id)| (name.as_str().to_owned(), id))
                .collect(),
            blocks: maps[BLOCKS].dump_at(version)?.collect(),
            node: self.config()?.node_policy(),
            endpoints: self.enforcement()?,
        })
    }

    /// The policy flags of the local pods.
    pub(super) fn enforcement(&self) -> Result<BTreeMap<IpAddr, EndpointFlags>, Error> {
        let endpoints = self.maps[ENDPOINTS].dump()?.into_iter();
        let flags = endpoints.map(|(ip, it)| (ip.into(), it.flags & EndpointFlags::POLICY));
        Ok(flags.collect())
    }
}
