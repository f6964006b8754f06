//! Egress Deny rules for the host ports of other nodes' pods. Only the pod's own node translates
//! those, so the client's node denies the port at the nodes' addresses (ADR 333).

use std::collections::{BTreeMap, BTreeSet};

use super::{Dirty, PolicyModel};
use crate::identity::{OTHER_NODES, UNKNOWN_POD};
use crate::policy::{Action, Direction, Ports, Row, RowKey};
use crate::{ANY_POD, ANYONE};

impl PolicyModel {
    /// Records that an identity is added, or about to be removed.
    pub(super) fn note_host_ports(&mut self, id: u32, is_added: bool) {
        let identity = self.identities.get(&id);
        if identity.is_none_or(|entry| entry.key.host_ports.is_empty()) {
            return;
        }

        if is_added {
            self.with_host_ports.insert(id);
        } else {
            self.with_host_ports.remove(&id);
        }

        // Even without a changed peer, a dirty subject has its host ports compiled.
        for &subject in self.subjects.keys() {
            self.dirty
                .entry(subject)
                .or_insert_with(|| Dirty::Peers(BTreeSet::new()));
        }
    }

    /// Derives a subject's rows for other nodes from its rows for pods.
    pub(super) fn compile_host_ports(&mut self, subject: u32) {
        for is_audit in [false, true] {
            let key = RowKey {
                subject,
                direction: Direction::Egress,
                is_audit,
                peer: OTHER_NODES,
                ports: Ports::ANY,
            };
            // Every Deny rule for pods also has a row for unknown pods.
            let denies_pods = self.rows_for(key, UNKNOWN_POD).next().is_some();
            let wanted = if denies_pods {
                self.denied_host_ports(key)
            } else {
                BTreeMap::new()
            };

            let current = self.rows_for(key, OTHER_NODES).map(|(key, _)| *key);
            let stale: Vec<RowKey> = current.filter(|key| !wanted.contains_key(key)).collect();
            for key in stale {
                self.tables.set_row(key, None);
            }
            for (key, row) in wanted {
                self.tables.set_row(key, Some(row));
            }
        }
    }

    fn denied_host_ports(&self, table: RowKey) -> BTreeMap<RowKey, Row> {
        let mut denied = BTreeMap::<RowKey, Row>::new();
        for &id in &self.with_host_ports {
            let Some(entry) = self.identities.get(&id) else {
                continue;
            };
            let namespace = self
                .namespaces
                .get(&entry.key.namespace)
                .map_or(ANYONE, |namespace| namespace.id);

            for &(proto, port, target) in &entry.key.host_ports {
                // The verdict for the pod's own address and container port applies to its host
                // port.
                let rows = [ANYONE, ANY_POD, namespace, id]
                    .into_iter()
                    .flat_map(|peer| self.rows_for(table, peer));
                let mut first = Row::default();
                for (_, row) in rows.filter(|(key, _)| key.ports.contains(proto, target)) {
                    row.rules().for_each(|rule| first.add(rule));
                }

                let decider = first.rules().find(|rule| rule.action != Action::Pass);
                if let Some(rule) = decider.filter(|rule| rule.action == Action::Deny) {
                    let key = RowKey {
                        ports: Ports::single(proto, port),
                        ..table
                    };
                    denied.entry(key).or_default().add(rule);
                }
            }
        }
        denied
    }

    fn rows_for(&self, table: RowKey, peer: u32) -> impl Iterator<Item = (&RowKey, &Row)> {
        let first = RowKey { peer, ..table };
        let last = RowKey {
            ports: Ports::LAST,
            ..first
        };
        self.tables.state.rows.range(first..=last)
    }
}
