//! Parses a request's path, like `RequestInfo` in `k8s.io/apiserver/pkg/endpoints/request`.

use std::borrow::Cow;

use http::Method;
use percent_encoding::percent_decode_str;
use skep_rbac::Action;

/// A request for a resource. The resource may not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestInfo {
    pub group: String,
    pub version: String,
    pub namespace: Option<String>,
    pub resource: String,
    pub name: Option<String>,
    pub subresource: Option<String>,
    /// The unparsed path after `/proxy`: empty, or starting with a slash.
    pub tail: String,
    pub verb: Verb,
}

/// Subresources whose responses are streams.
const STREAMS: [&str; 5] = ["log", "exec", "attach", "portforward", "proxy"];

impl RequestInfo {
    /// Whether the response may take as long as the client wants.
    pub(crate) fn is_long_running(&self) -> bool {
        self.verb == Verb::Watch
            || self
                .subresource
                .as_deref()
                .is_some_and(|name| STREAMS.contains(&name))
            || self.is_pod_network()
    }

    /// Whether the path is `pods/-/network`. `-` is not a valid pod name.
    pub(crate) fn is_pod_network(&self) -> bool {
        self.subresource.as_deref() == Some("network")
            && (&*self.group, &*self.resource, self.name.as_deref()) == ("", "pods", Some("-"))
    }

    /// The action to authorize. `selected` is the name that a list selects, if it selects just one.
    pub(crate) fn action<'a>(&'a self, selected: Option<&'a str>) -> Action<'a> {
        Action::Resource {
            verb: self.verb.name(),
            group: &self.group,
            resource: &self.resource,
            subresource: self.permission(),
            namespace: self.scope(),
            name: self.name.as_deref().or(selected),
        }
    }

    /// The namespace to which the request belongs. A namespace object counts as part of itself.
    pub(crate) fn scope(&self) -> Option<&str> {
        match (self.resource.as_str(), &self.name) {
            ("namespaces", Some(name)) if self.group.is_empty() => Some(name),
            _ => self.namespace.as_deref(),
        }
    }

    /// The subresource to authorize. A node's volumes have their own, so that the permission does
    /// not cover the whole kubelet API, as `nodes/proxy` does.
    pub(crate) fn permission(&self) -> &str {
        let subresource = self.subresource.as_deref().unwrap_or_default();
        // A name with a port may lead to another server of the node.
        let is_agent =
            self.resource == "nodes" && self.name.as_ref().is_some_and(|name| !name.contains(':'));
        match subresource {
            "proxy" if is_agent && self.tail.starts_with("/volumes/") => "volumes",
            _ => subresource,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    Resource(RequestInfo),
    /// Discovery, OpenAPI, health or version. Holds the decoded segments.
    NonResource(Vec<String>),
}

/// Verbs as authorization rules name them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verb {
    #[default]
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
    /// An HTTP method without a verb. Only proxied requests use such methods.
    Other,
}

impl Verb {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
            Self::Other => "",
        }
    }

    /// `watch` is the parameter of that name, which only collections have.
    fn of(method: &Method, named: bool, watch: bool) -> Self {
        match (method.as_str(), named) {
            ("GET" | "HEAD", true) => Self::Get,
            ("GET" | "HEAD", false) if watch => Self::Watch,
            ("GET" | "HEAD", false) => Self::List,
            ("POST", _) => Self::Create,
            ("PUT", _) => Self::Update,
            ("PATCH", _) => Self::Patch,
            ("DELETE", true) => Self::Delete,
            ("DELETE", false) => Self::DeleteCollection,
            _ => Self::Other,
        }
    }

    pub(crate) fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::List | Self::Watch)
    }
}

/// Parses a request. `None` if a decoded segment of the path is not UTF-8.
pub(crate) fn parse(method: &Method, path: &str, watch: bool) -> Option<Path> {
    let mut segments = Vec::with_capacity(8);
    let is_escaped = path.contains('%');
    for raw in path.split('/').filter(|s| !s.is_empty()) {
        segments.push(if is_escaped {
            percent_decode_str(raw).decode_utf8().ok()?
        } else {
            Cow::Borrowed(raw)
        });
    }
    let parts: Vec<&str> = segments.iter().map(|segment| &**segment).collect();
    let non_resource = || {
        Some(Path::NonResource(
            parts.iter().map(|part| (*part).to_owned()).collect(),
        ))
    };
    let (group, version, rest) = match parts.as_slice() {
        ["api", version, rest @ ..] if !rest.is_empty() => ("", *version, rest),
        ["apis", group, version, rest @ ..] if !rest.is_empty() => (*group, *version, rest),
        _ => return non_resource(),
    };
    let mut found = RequestInfo {
        group: group.to_owned(),
        version: version.to_owned(),
        ..RequestInfo::default()
    };
    // The deprecated form of a watch: `/watch` before the path of a collection or an object.
    let (is_watch_path, rest) = match rest {
        ["watch", rest @ ..] if !rest.is_empty() => (true, rest),
        rest => (false, rest),
    };
    let rest = match rest {
        // `namespaces/x` and its subresources, or else a resource in that namespace.
        ["namespaces", name, rest @ ..] if !matches!(rest, [] | ["status" | "finalize"]) => {
            found.namespace = Some((*name).to_owned());
            rest
        }
        rest => rest,
    };
    match rest {
        [resource] => found.resource = (*resource).to_owned(),
        [resource, name] => {
            found.resource = (*resource).to_owned();
            found.name = Some((*name).to_owned());
        }
        _ if is_watch_path => return non_resource(),
        [resource, name, subresource] if *subresource != "proxy" => {
            found.resource = (*resource).to_owned();
            found.name = Some((*name).to_owned());
            found.subresource = Some((*subresource).to_owned());
        }
        [resource, name, "proxy", tail @ ..] => {
            found.resource = (*resource).to_owned();
            found.name = Some((*name).to_owned());
            found.subresource = Some("proxy".to_owned());
            found.tail = after(path, segments.len() - tail.len()).to_owned();
        }
        _ => return non_resource(),
    }
    found.verb = match Verb::of(method, found.name.is_some(), watch) {
        verb if !is_watch_path => verb,
        verb if verb.is_read() => Verb::Watch,
        _ => Verb::Other,
    };
    Some(Path::Resource(found))
}

/// The rest of a path after its first `count` segments.
fn after(path: &str, count: usize) -> &str {
    let mut rest = path;
    for _ in 0..count {
        let segment = rest.trim_start_matches('/');
        rest = segment.find('/').map_or("", |end| &segment[end..]);
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(path: &str) -> Option<Path> {
        super::parse(&Method::GET, path, false)
    }

    fn resource(path: &str) -> (String, Option<String>, Option<String>, Option<String>) {
        match parse(path).unwrap() {
            Path::Resource(p) => (p.resource, p.namespace, p.name, p.subresource),
            Path::NonResource(segments) => panic!("not a resource: {segments:?}"),
        }
    }

    fn owned(text: &str) -> Option<String> {
        Some(text.to_owned())
    }

    #[test]
    fn namespaces_are_a_resource_and_a_scope() {
        assert_eq!(
            resource("/api/v1/namespaces"),
            ("namespaces".into(), None, None, None)
        );
        assert_eq!(
            resource("/api/v1/namespaces/a"),
            ("namespaces".into(), None, owned("a"), None)
        );
        assert_eq!(
            resource("/api/v1/namespaces/a/finalize"),
            ("namespaces".into(), None, owned("a"), owned("finalize"))
        );
        assert_eq!(
            resource("/api/v1/namespaces/a/pods"),
            ("pods".into(), owned("a"), None, None)
        );
        assert_eq!(
            resource("/apis/apps/v1/namespaces/a/deployments/b/scale"),
            ("deployments".into(), owned("a"), owned("b"), owned("scale"))
        );
    }

    #[test]
    fn proxied_requests_keep_their_path() {
        let tail = |path: &str| match parse(path).unwrap() {
            Path::Resource(p) if p.subresource.as_deref() == Some("proxy") => p.tail,
            other => panic!("not a proxy: {other:?}"),
        };
        assert_eq!(tail("/api/v1/namespaces/a/pods/b/proxy"), "");
        assert_eq!(tail("/api/v1/namespaces/a/pods/https:b:1/proxy/"), "/");
        assert_eq!(tail("/api/v1//nodes/b/proxy/x%2Fy//z/"), "/x%2Fy//z/");
    }

    #[test]
    fn volumes_of_nodes_have_their_own_permission() {
        let permission = |path: &str| match parse(path).unwrap() {
            Path::Resource(p) => p.permission().to_owned(),
            other => panic!("not a resource: {other:?}"),
        };
        assert_eq!(permission("/api/v1/nodes/a/proxy/volumes/d/v"), "volumes");
        for path in [
            "nodes/a/proxy/exec/volumes/x",
            "nodes/a:80/proxy/volumes/d/v",
            "nodes/a/proxy//volumes/d/v",
        ] {
            assert_eq!(permission(&format!("/api/v1/{path}")), "proxy", "{path}");
        }
        assert_eq!(
            permission("/api/v1/namespaces/n/pods/a/proxy/volumes/d/v"),
            "proxy"
        );
        assert_eq!(permission("/api/v1/nodes/a/status"), "status");
    }

    #[test]
    fn watch_paths_are_watches_of_the_path_below() {
        let info = |method, path: &str, watch| match super::parse(&method, path, watch).unwrap() {
            Path::Resource(info) => info,
            other => panic!("not a resource: {other:?}"),
        };
        for path in [
            "pods",
            "namespaces/a",
            "namespaces/a/pods",
            "namespaces/a/pods/b",
        ] {
            let watched = RequestInfo {
                verb: Verb::Watch,
                ..info(Method::GET, &format!("/api/v1/{path}"), false)
            };
            assert_eq!(
                info(Method::GET, &format!("/api/v1/watch/{path}"), false),
                watched
            );
            assert_eq!(
                info(Method::DELETE, &format!("/api/v1/watch/{path}"), false).verb,
                Verb::Other
            );
        }
        assert_eq!(info(Method::GET, "/api/v1/nodes/a", true).verb, Verb::Get);
        assert!(matches!(
            parse("/api/v1/watch/nodes/a/proxy"),
            Some(Path::NonResource(_))
        ));
    }

    #[test]
    fn other_paths_are_non_resource() {
        for path in [
            "/",
            "/api",
            "/api/v1",
            "/apis/apps",
            "/apis/apps/v1",
            "/readyz/ping",
            "/api/v1/pods/a/b/c/d",
        ] {
            assert!(matches!(parse(path), Some(Path::NonResource(_))), "{path}");
        }
        assert_eq!(parse("/api/v1/pods/%ff"), None);
    }
}
