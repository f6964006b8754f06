//! What the tables say about the Service at a destination.

use std::net::SocketAddr;

use skep_abi::{BACKENDS, Be16, NAME_SERVICE, SCOPE_EXTERNAL, SVC, Svc, SvcKey};
use skep_logic::{Client, find, is_any_node};
use skep_netmodel::{BackendState, BackendTier};
use skep_tables::{MapEntry, decode_row};

use super::tables::KernelTables;
use super::{Explainer, Step, entry, step};

impl Explainer<'_> {
    pub(super) fn service_tables(&self) -> KernelTables<'_> {
        KernelTables::new(&self.kernel.maps, &self.rows, &self.tables, &self.config)
    }

    /// The frontend that a client finds at a destination, and its entry.
    pub(super) fn service_entry(
        &self,
        to: SocketAddr,
        proto: u8,
        client: Client,
    ) -> Option<(Svc, MapEntry)> {
        let mut key = service_key(to, proto);
        let mut frontend = Svc::default();
        find(&self.service_tables(), client, &mut key, &mut frontend)
            .then(|| (frontend, entry(SVC.name, &key, &frontend)))
    }

    /// Steps for what is unusual about the Service at a destination.
    pub(super) fn service_steps(&self, to: SocketAddr, proto: u8, client: Client) -> Vec<Step> {
        let steps = [
            self.port_range(to, proto),
            self.ejections(to, proto, client),
            self.tiers(to, proto, client),
        ];
        steps.into_iter().flatten().collect()
    }

    /// A step that lists the ejected backends of the Service at a destination, if there are any.
    fn ejections(&self, to: SocketAddr, proto: u8, client: Client) -> Option<Step> {
        let (frontend, _) = self.service_entry(to, proto, client)?;
        let inactive =
            (frontend.base.saturating_add(frontend.active)..).take(frontend.terminating as usize);
        let rows = inactive.filter_map(|row| Some((row, self.rows.get(row)?)));
        let ejected = rows
            .filter(|(_, backend)| matches!(decode_row(backend).state, BackendState::Ejected(_)));
        let entries: Vec<_> = ejected
            .map(|(row, backend)| entry(BACKENDS.name, &row, &backend))
            .collect();
        let decision = format!(
            "this node avoids backends of Service {} that fail its probes",
            self.service_name(&frontend)
        );
        (!entries.is_empty()).then(|| step("outlier detection", &decision, entries))
    }

    /// A step with the shares of the tiers of the Service at a destination, if it has tiers.
    fn tiers(&self, to: SocketAddr, proto: u8, client: Client) -> Option<Step> {
        let (frontend, _) = self.service_entry(to, proto, client)?;
        let rows =
            (frontend.base..).take(frontend.active.saturating_add(frontend.terminating) as usize);
        let shares =
            BackendTier::shares(rows.map_while(|row| Some(decode_row(&self.rows.get(row)?))));
        let shares: Vec<_> = shares
            .iter()
            .map(|(tier, it)| format!("{} {:.0} %", tier.name(), it * 100.0))
            .collect();
        let service = self.service_name(&frontend);
        let list = shares.join(", ");
        let decision = format!("this node's new connections to Service {service}, by tier: {list}");
        (frontend.active > 0 && !shares.is_empty()).then(|| step("tiers", &decision, Vec::new()))
    }

    /// A step for a destination that only a port range has.
    fn port_range(&self, to: SocketAddr, proto: u8) -> Option<Step> {
        let tables = self.service_tables();
        let mut key = service_key(to, proto);
        let is_found = find(&tables, Client::Local, &mut key, &mut Svc::default());
        let range = tables.last_prefix()?;

        let decision = if is_found {
            format!(
                "port {} is in the range of port {}: it has the same backends, and keeps its number",
                to.port(),
                key.port
            )
        } else if is_any_node(&tables, &key.addr) {
            "a Service's port range does not apply at the address of a node".to_owned()
        } else {
            return None;
        };
        Some(step("port range", &decision, vec![range]))
    }

    pub(super) fn wait_step(&self, at: &str, frontend: &Svc, entry: MapEntry) -> Step {
        let name = self.service_name(frontend);
        step(
            at,
            &format!("Service {name} scales to zero, so the connection waits for a backend"),
            vec![entry],
        )
    }

    pub(super) fn service_name(&self, frontend: &Svc) -> String {
        let name = self.name(NAME_SERVICE, frontend.service);
        // A cluster IP shares the external addresses' list if both traffic policies are Local.
        let name = if frontend.flags.is_cluster_ip() {
            name.replace(" (external)", "")
        } else {
            name
        };
        if name.is_empty() {
            format!("id {}", frontend.service)
        } else {
            name
        }
    }
}

fn service_key(to: SocketAddr, proto: u8) -> SvcKey {
    SvcKey {
        addr: to.ip().into(),
        port: Be16::new(to.port()),
        proto,
        scope: SCOPE_EXTERNAL,
    }
}
