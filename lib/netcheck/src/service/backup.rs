//! The checks of a Service's backup.

use k8s_openapi::api::core::v1::ServicePort;
use skep_balancing::BACKUP;

use crate::Severity::Warning;
use crate::finding::Problem;
use crate::index::Index;
use crate::object::{Service, protocol};

pub(super) fn check(index: &Index<'_>, service: &Service) -> Option<Problem> {
    let name = service.annotation(BACKUP)?;
    let unusable = |cause: &str, remedy: &str| {
        Some(Warning.of(
            "BackupUnusable",
            &format!("the backup Service {name} {cause}"),
            remedy,
        ))
    };
    let backup = index
        .services
        .get(&(service.metadata.namespace.as_str(), name));
    let Some(backup) = backup.filter(|_| name != service.metadata.name) else {
        return unusable(
            "is not another Service of this namespace",
            &format!("create it, or correct {BACKUP}"),
        );
    };
    if [service, *backup]
        .iter()
        .any(|it| it.is_headless() || it.spec.type_.as_deref() == Some("ExternalName"))
    {
        return unusable("is not used", "give both Services a cluster IP");
    }
    let ports = service
        .ports()
        .iter()
        .take_while(|_| index.charge(backup.ports().len()));
    let (port, protocol) = ports
        .map(key)
        .find(|wanted| !backup.ports().iter().any(|it| key(it) == *wanted))?;
    unusable(
        &format!("has no port {port:?} ({protocol})"),
        "give the port the same name and protocol in both",
    )
}

fn key(port: &ServicePort) -> (&str, &str) {
    (
        port.name.as_deref().unwrap_or_default(),
        protocol(&port.protocol),
    )
}
