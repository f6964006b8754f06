//! The id under which the ports of a Service share their clients' affinity (ADR 376).

use skep_abi::SvcFlags;
use skep_netmodel::ServiceSpec;

use crate::Tables;

impl Tables {
    /// The id that the ports of the spec's Service already share. The first one has given its own,
    /// which stays unique after that port is gone, because ids are not reused.
    pub(super) fn affinity_id(&self, spec: &ServiceSpec, name: &str) -> Option<u32> {
        if !spec.options.has_service_affinity {
            return None;
        }

        // Each family and each traffic policy has other backends.
        let prefix = format!("{}:", spec.name.service);
        let (_, frontend) = self
            .services
            .range(prefix.clone()..)
            .take_while(|(other, _)| other.starts_with(&prefix))
            .filter(|(other, _)| list_of(other) == list_of(name))
            .filter_map(|(_, entry)| entry.frontends.first())
            .find(|(_, frontend)| frontend.flags.contains(SvcFlags::SERVICE_AFFINITY))?;
        Some(frontend.affinity_id)
    }
}

/// The end of the text of a [`skep_netmodel::PortName`], which tells the lists of a port apart.
fn list_of(name: &str) -> Option<&str> {
    Some(name.split_once(' ')?.1)
}
