//! APIService.

use jiff::Timestamp;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceCondition, APIServiceSpec, ServiceReference,
};

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_status};
use crate::metadata::MetadataField;
use crate::names;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

const STATUSES: [&str; 3] = ["True", "False", "Unknown"];

pub(crate) struct ApiServices;

impl Kind for ApiServices {
    type Object = APIService;

    const NEEDS_VERSION: bool = true;
    const CATEGORIES: &'static [&'static str] = &["api-extensions"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Service", "Service that serves the API, or Local."),
        table::text("Available", "Whether the API is available."),
        table::AGE,
    ];

    fn default(object: &mut APIService) {
        if let Some(service) = object.spec.as_mut().and_then(|spec| spec.service.as_mut()) {
            service.port.get_or_insert(443);
        }
    }

    with_status!(APIService);

    /// A local APIService is available immediately.
    fn prepare_for_create(object: &mut APIService) {
        Self::set_status(object, None);
        if object
            .spec
            .as_ref()
            .is_some_and(|spec| spec.service.is_some())
        {
            return;
        }
        let local = APIServiceCondition {
            type_: "Available".to_owned(),
            status: "True".to_owned(),
            reason: Some("Local".to_owned()),
            message: Some("Local APIServices are always available".to_owned()),
            last_transition_time: object.metadata.creation_timestamp.clone(),
        };
        object.status.get_or_insert_default().conditions = Some(vec![local]);
    }

    fn validate(errors: &mut Errors, object: &APIService) {
        let path = Path::root("spec");
        let spec = object.spec.clone().unwrap_or_default();
        let group = spec.group.as_deref().unwrap_or_default();
        let version = spec.version.as_deref().unwrap_or_default();
        let name = object.metadata.name.as_deref().unwrap_or_default();
        let wanted = format!("{version}.{group}");
        if name != wanted {
            let detail = format!("must be `spec.version+\".\"+spec.group`: \"{wanted}\"");
            errors.invalid(&Path::root("metadata.name"), name, &detail);
        }
        match group {
            "" if version == "v1" => {}
            "" => errors.required(
                &path.child("group"),
                "only v1 may have an empty group and it better be legacy kube",
            ),
            group => {
                errors.invalid_each(&path.child("group"), group, names::dns1123_subdomain(group));
            }
        }
        errors.invalid_each(
            &path.child("version"),
            version,
            names::dns1035_label(version),
        );
        for (field, priority, max) in [
            ("groupPriorityMinimum", spec.group_priority_minimum, 20_000),
            ("versionPriority", spec.version_priority, 1000),
        ] {
            if !(1..=max).contains(&priority) {
                errors.invalid(
                    &path.child(field),
                    priority,
                    &format!("must be positive and less than {max}"),
                );
            }
        }
        match &spec.service {
            None => validate_local(errors, &path, &spec),
            Some(service) => validate_service(errors, &path, &spec, service),
        }
    }

    fn validate_status_update(errors: &mut Errors, new: &APIService, _: &APIService) {
        let path = Path::root("status.conditions");
        for (i, condition) in new
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
            .enumerate()
        {
            errors.one_of(
                &path.index(i).child("status"),
                condition.status.as_str(),
                &STATUSES,
            );
        }
    }

    fn validate_name(name: &str, _prefix: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn row(object: &APIService, now: Timestamp) -> Vec<Cell> {
        let service = object
            .spec
            .as_ref()
            .and_then(|spec| spec.service.as_ref())
            .map(|service| {
                let text = |part: &Option<String>| part.clone().unwrap_or_default();
                format!("{}/{}", text(&service.namespace), text(&service.name))
            });
        let mut conditions = object
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let available = conditions
            .find(|condition| condition.type_ == "Available")
            .map(|condition| {
                let reason = condition
                    .reason
                    .as_deref()
                    .filter(|reason| !reason.is_empty() && condition.status != "True");
                reason.map_or_else(
                    || condition.status.clone(),
                    |reason| format!("{} ({reason})", condition.status),
                )
            });
        vec![
            table::name(&object.metadata),
            Cell::from(service.unwrap_or_else(|| "Local".to_owned())),
            Cell::from(available.unwrap_or_else(|| "Unknown".to_owned())),
            table::age(&object.metadata, now),
        ]
    }
}

fn validate_local(errors: &mut Errors, path: &Path<'_>, spec: &APIServiceSpec) {
    let bundle = spec.ca_bundle.as_ref().map_or(0, |bundle| bundle.0.len());
    if bundle > 0 {
        let detail = "local APIServices may not have a caBundle";
        errors.invalid(&path.child("caBundle"), format!("{bundle} bytes"), detail);
    }
    if spec.insecure_skip_tls_verify == Some(true) {
        let detail = "local APIServices may not have insecureSkipTLSVerify";
        errors.invalid(&path.child("insecureSkipTLSVerify"), true, detail);
    }
}

fn validate_service(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &APIServiceSpec,
    service: &ServiceReference,
) {
    let at = path.child("service");
    for (field, value) in [("namespace", &service.namespace), ("name", &service.name)] {
        errors.not_empty(&at.child(field), value.as_deref().unwrap_or_default());
    }
    let port = service.port.unwrap_or(0);
    if let Some(detail) = names::port_number(port) {
        errors.invalid(
            &at.child("port"),
            port,
            &format!("port is not valid: {detail}"),
        );
    }
    let has_bundle = spec
        .ca_bundle
        .as_ref()
        .is_some_and(|bundle| !bundle.0.is_empty());
    if has_bundle && spec.insecure_skip_tls_verify == Some(true) {
        errors.invalid(
            &path.child("insecureSkipTLSVerify"),
            true,
            "may not be true if caBundle is present",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(name: &str, spec: &Value) -> APIService {
        let mut object = ApiServices::defaulted(json!({"metadata": {"name": name}, "spec": spec}));
        ApiServices::prepare_for_create(&mut object);
        object
    }

    fn text(object: &APIService) -> Vec<String> {
        ApiServices::create_errors(object)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn local_versions_are_available_at_once() {
        let local = service(
            "v1.apps",
            &json!({
                "group": "apps",
                "version": "v1",
                "groupPriorityMinimum": 1,
                "versionPriority": 1,
            }),
        );
        assert_eq!(text(&local), Vec::<String>::new());
        assert_eq!(
            ApiServices::row(&local, Timestamp::UNIX_EPOCH)[1..3],
            ["Local", "True"]
        );
        let remote = json!({
            "group": "a.b",
            "version": "v1",
            "groupPriorityMinimum": 1,
            "versionPriority": 1,
            "service": {"namespace": "n", "name": "s"},
            "insecureSkipTLSVerify": true,
        });
        let remote = service("v1.a.b", &remote);
        assert_eq!(text(&remote), Vec::<String>::new());
        assert_eq!(
            ApiServices::row(&remote, Timestamp::UNIX_EPOCH)[1..3],
            ["n/s", "Unknown"]
        );
        assert_eq!(remote.spec.unwrap().service.unwrap().port, Some(443));
    }

    #[test]
    fn errors_match_upstream() {
        let bad = json!({
            "version": "v2",
            "groupPriorityMinimum": 0,
            "versionPriority": 1001,
            "insecureSkipTLSVerify": true,
        });
        assert_eq!(
            text(&service("a", &bad)),
            [
                "metadata.name: Invalid value: \"a\": must be `spec.version+\".\"+spec.group`: \"v2.\"",
                "spec.group: Required value: only v1 may have an empty group and it better be legacy kube",
                "spec.groupPriorityMinimum: Invalid value: 0: must be positive and less than 20000",
                "spec.versionPriority: Invalid value: 1001: must be positive and less than 1000",
                "spec.insecureSkipTLSVerify: Invalid value: true: local APIServices may not have insecureSkipTLSVerify",
            ]
        );
    }
}
