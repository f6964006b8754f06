//! Resources that are not in [`KINDS`]: custom ones, and less common built-in ones.

use serde_json::Value;

use crate::api::{Api, ApiError};
use crate::kind::{KINDS, Kind};

/// A resource from API discovery.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Resource {
    /// Plural and group, e.g. `widgets.example.com`.
    pub name: String,
    pub kind: String,
    pub group: String,
    plural: String,
    api: String,
    namespaced: bool,
}

impl Resource {
    pub(crate) fn kind(&self) -> Kind<'_> {
        Kind::other(
            &self.name,
            &self.kind,
            (&self.api, &self.plural),
            self.namespaced,
        )
    }

    /// The listable resources of API groups, by name.
    pub(crate) async fn all(api: &Api) -> Result<Vec<Self>, ApiError> {
        Ok(read(&api.discover("/apis").await?))
    }

    /// The resource that the first segment of a path names.
    pub(crate) async fn of_path(api: &Api, segments: &[&str]) -> Result<Option<Self>, ApiError> {
        match segments.first().filter(|name| name.contains('.')) {
            Some(name) => Ok(Self::all(api)
                .await?
                .into_iter()
                .find(|resource| resource.name == **name)),
            None => Ok(None),
        }
    }
}

/// Reads an `APIGroupDiscoveryList`. The preferred version of a group comes first.
fn read(groups: &Value) -> Vec<Resource> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut found: Vec<Resource> = Vec::new();
    for group in groups["items"].as_array().into_iter().flatten() {
        let name = text(&group["metadata"]["name"]);
        for version in group["versions"].as_array().into_iter().flatten() {
            let api = format!(
                "/apis/{name}/{}",
                version["version"].as_str().unwrap_or_default()
            );
            for resource in version["resources"].as_array().into_iter().flatten() {
                let plural = text(&resource["resource"]);
                let listed = resource["verbs"]
                    .as_array()
                    .is_some_and(|verbs| verbs.iter().any(|verb| verb == "list"));
                let has_page = KINDS
                    .iter()
                    .any(|kind| kind.plural == plural && kind.group() == name);
                let one = Resource {
                    name: format!("{plural}.{name}"),
                    kind: text(&resource["responseKind"]["kind"]),
                    group: name.clone(),
                    plural,
                    api: api.clone(),
                    namespaced: resource["scope"] == "Namespaced",
                };
                if listed && !has_page && found.iter().all(|known| known.name != one.name) {
                    found.push(one);
                }
            }
        }
    }
    found.sort_by(|a, b| (&a.group, &a.name).cmp(&(&b.group, &b.name)));
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_preferred_version_counts() {
        let resource = |plural: &str, verbs: &[&str]| {
            json!({
                "resource": plural,
                "responseKind": {"kind": "Widget"},
                "scope": "Namespaced",
                "verbs": verbs,
            })
        };
        let groups = json!({
            "items": [
                {
                    "metadata": {"name": "example.com"},
                    "versions": [
                        {
                            "version": "v2",
                            "resources": [
                                resource("widgets", &["get", "list"]),
                                resource("reviews", &["create"]),
                            ],
                        },
                        {
                            "version": "v1",
                            "resources": [
                                resource("widgets", &["list"]),
                                resource("old", &["list"]),
                            ],
                        },
                    ],
                },
                {
                    "metadata": {"name": "apps"},
                    "versions": [{
                        "version": "v1",
                        "resources": [
                            resource("deployments", &["list"]),
                            resource("controllerrevisions", &["list"]),
                        ],
                    }],
                },
            ],
        });
        let found = read(&groups);
        let names: Vec<&str> = found
            .iter()
            .map(|resource| resource.name.as_str())
            .collect();
        assert_eq!(
            names,
            [
                "controllerrevisions.apps",
                "old.example.com",
                "widgets.example.com"
            ]
        );
        let kind = found[2].kind();
        assert_eq!(
            kind.object_path("a", "b"),
            "/apis/example.com/v2/namespaces/a/widgets/b"
        );
        assert_eq!(
            (kind.page_path("a", "b"), kind.section()),
            ("/ui/widgets.example.com/a/b".to_owned(), "more")
        );
    }
}
