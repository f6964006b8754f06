//! Impersonation: `Impersonate-User` and related headers. The caller needs the permission
//! `impersonate` for each part of the other user. Constrained impersonation (KEP-5284) needs
//! `impersonate:MODE` instead, and `impersonate-on:MODE:VERB` for the request itself. Upstream:
//! `k8s.io/apiserver/pkg/endpoints/filters/impersonation`.

use std::collections::BTreeMap;

use http::HeaderMap;
use percent_encoding::percent_decode_str;
use skep_rbac::Action;

use crate::request::UserInfo;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA: &str = "impersonate-extra-";
const ACCOUNT: &str = "system:serviceaccount:";
const NODE: &str = "system:node:";
const AUTHENTICATION: &str = "authentication.k8s.io";
/// The extra field that names the node of a service account token's pod.
const OWN_NODE: &str = "authentication.kubernetes.io/node-name";
const ASSOCIATED_NODE: &str = "impersonate:associated-node";
/// The verb of unconstrained impersonation.
pub(crate) const LEGACY: &str = "impersonate";

/// The user that a request's headers ask to impersonate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Impersonation {
    user: String,
    groups: Vec<String>,
    uid: String,
    extra: BTreeMap<String, Vec<String>>,
}

/// The request impersonates a group, a UID or extra fields, but no user.
#[derive(Debug, thiserror::Error)]
#[error("requested {0} without impersonating a user name")]
pub(crate) struct WithoutUser(String);

impl Impersonation {
    /// `None` if the request does not impersonate.
    ///
    /// # Errors
    /// The request has groups, a UID or extra fields without a user.
    pub(crate) fn of(headers: &HeaderMap) -> Result<Option<Self>, WithoutUser> {
        if !headers
            .keys()
            .any(|name| name.as_str().starts_with("impersonate-"))
        {
            return Ok(None);
        }
        let text =
            |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let user = headers.get(USER).map(text).unwrap_or_default();
        let groups: Vec<String> = headers.get_all(GROUP).iter().map(text).collect();
        let uid = headers.get(UID).map(text).unwrap_or_default();
        let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, value) in headers {
            if let Some(key) = name.as_str().strip_prefix(EXTRA) {
                let key = percent_decode_str(key).decode_utf8_lossy().to_lowercase();
                extra.entry(key).or_default().push(text(value));
            }
        }
        if !user.is_empty() {
            return Ok(Some(Self {
                user,
                groups,
                uid,
                extra,
            }));
        }
        match (groups.first(), extra.keys().next()) {
            (Some(group), _) => Err(WithoutUser(format!("group {group:?}"))),
            (None, Some(key)) => Err(WithoutUser(format!("extra field {key:?}"))),
            (None, None) if !uid.is_empty() => Err(WithoutUser(format!("UID {uid:?}"))),
            (None, None) => Ok(None),
        }
    }

    /// The verbs `impersonate:MODE` of the constrained modes that apply, the narrowest first.
    pub(crate) fn modes(&self, caller: &UserInfo) -> &'static [&'static str] {
        let is_name_only = self.groups.is_empty() && self.uid.is_empty() && self.extra.is_empty();
        let is_own = |node: &str| {
            caller.name.starts_with(ACCOUNT)
                && caller
                    .extra
                    .get(OWN_NODE)
                    .is_some_and(|names| *names == [node])
        };
        let has_bad_group = self
            .groups
            .iter()
            .any(|group| group.is_empty() || group == "system:masters");
        let has_bad_extra = self
            .extra
            .iter()
            .any(|(key, values)| !key.contains('/') || values.iter().any(String::is_empty));
        match (self.node(), self.account()) {
            (Some(node), _) if is_name_only && is_own(node) => {
                &[ASSOCIATED_NODE, "impersonate:arbitrary-node"]
            }
            (Some(_), _) if is_name_only => &["impersonate:arbitrary-node"],
            (_, Some(_)) if is_name_only => &["impersonate:serviceaccount"],
            (None, None) if !has_bad_group && !has_bad_extra => &["impersonate:user-info"],
            _ => &[],
        }
    }

    /// The permissions that the caller needs for the other user. `verb` is [`LEGACY`] or a mode's.
    pub(crate) fn actions(&self, verb: &'static str) -> Vec<Action<'_>> {
        let action = |group, resource, subresource, name| Action::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace: None,
            name: Some(name),
        };
        let group = if verb == LEGACY { "" } else { AUTHENTICATION };
        let mut actions = vec![
            match (self.account(), self.node().filter(|_| verb != LEGACY)) {
                (Some((namespace, name)), _) => Action::Resource {
                    verb,
                    group,
                    resource: "serviceaccounts",
                    subresource: "",
                    namespace: Some(namespace),
                    name: Some(name),
                },
                (_, Some(node)) => action(
                    group,
                    "nodes",
                    "",
                    if verb == ASSOCIATED_NODE { "*" } else { node },
                ),
                (None, None) => action(group, "users", "", &self.user),
            },
        ];
        actions.extend(
            self.groups
                .iter()
                .map(|name| action(group, "groups", "", name)),
        );
        for (key, values) in &self.extra {
            actions.extend(
                values
                    .iter()
                    .map(|value| action(AUTHENTICATION, "userextras", key, value)),
            );
        }
        if !self.uid.is_empty() {
            actions.push(action(AUTHENTICATION, "uids", "", &self.uid));
        }
        actions
    }

    fn account(&self) -> Option<(&str, &str)> {
        self.user.strip_prefix(ACCOUNT)?.split_once(':')
    }

    fn node(&self) -> Option<&str> {
        self.user.strip_prefix(NODE).filter(|name| !name.is_empty())
    }

    /// The impersonated user, including the groups that follow from the name. `verb` is the one
    /// that allowed it.
    pub(crate) fn into_user_info(self, verb: &str) -> UserInfo {
        let mut groups = self.groups.clone();
        if groups.is_empty()
            && let Some((namespace, _)) = self.account()
        {
            groups = vec![
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{namespace}"),
            ];
        }
        if verb != LEGACY && self.node().is_some() {
            groups.push("system:nodes".to_owned());
        }
        let known = "system:authenticated";
        let unknown = "system:unauthenticated";
        let all = if self.user == "system:anonymous" {
            unknown
        } else {
            known
        };
        if !groups
            .iter()
            .any(|group| group == known || group == unknown)
        {
            groups.push(all.to_owned());
        }
        UserInfo {
            name: self.user,
            groups,
            uid: self.uid,
            extra: self.extra,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    #[test]
    fn each_part_of_the_user_needs_permission() {
        assert_eq!(Impersonation::of(&headers(&[])).unwrap(), None);
        let mut all = headers(&[
            (USER, "jane"),
            (UID, "7"),
            ("impersonate-extra-acme.com%2fteam", "a"),
        ]);
        all.append(GROUP, HeaderValue::from_static("x"));
        all.append(GROUP, HeaderValue::from_static("y"));
        let impersonation = Impersonation::of(&all).unwrap().unwrap();
        let actions: Vec<String> = impersonation
            .actions(LEGACY)
            .iter()
            .map(|action| match action {
                Action::Resource {
                    group,
                    resource,
                    subresource,
                    name,
                    ..
                } => {
                    format!(
                        "{group}/{resource}/{subresource}={}",
                        name.unwrap_or_default()
                    )
                }
                Action::Path { .. } => String::new(),
            })
            .collect();
        assert_eq!(
            actions,
            [
                "/users/=jane",
                "/groups/=x",
                "/groups/=y",
                "authentication.k8s.io/userextras/acme.com/team=a",
                "authentication.k8s.io/uids/=7",
            ]
        );
        let user = impersonation.into_user_info(LEGACY);
        assert_eq!(user.groups, ["x", "y", "system:authenticated"]);
        assert!(
            matches!(Impersonation::of(&headers(&[(GROUP, "x")])), Err(WithoutUser(what)) if what == "group \"x\"")
        );
    }

    #[test]
    fn service_accounts_and_anonymous_have_their_groups() {
        let of = |user: &'static str| {
            Impersonation::of(&headers(&[(USER, user)]))
                .unwrap()
                .unwrap()
        };
        let bot = of("system:serviceaccount:a:bot");
        let account = |action: &Action<'_>| {
            matches!(
                action,
                Action::Resource {
                    resource: "serviceaccounts",
                    ..
                }
            )
        };
        assert!(bot.actions(LEGACY).iter().all(account));
        let groups = [
            "system:serviceaccounts",
            "system:serviceaccounts:a",
            "system:authenticated",
        ];
        assert_eq!(bot.into_user_info(LEGACY).groups, groups);
        assert_eq!(
            of("system:anonymous").into_user_info(LEGACY).groups,
            ["system:unauthenticated"]
        );
    }

    #[test]
    fn a_constrained_mode_applies_only_to_its_kind_of_user() {
        let mut agent = UserInfo::authenticated("system:serviceaccount:a:agent", &[]);
        agent
            .extra
            .insert(OWN_NODE.to_owned(), vec!["n1".to_owned()]);
        let modes = |pairs: &[(&'static str, &'static str)]| {
            Impersonation::of(&headers(pairs))
                .unwrap()
                .unwrap()
                .modes(&agent)
                .join(" ")
                .replace("impersonate:", "")
        };
        assert_eq!(
            modes(&[(USER, "system:node:n1")]),
            "associated-node arbitrary-node"
        );
        assert_eq!(modes(&[(USER, "system:node:n2")]), "arbitrary-node");
        assert_eq!(modes(&[(USER, "system:node:n1"), (GROUP, "x")]), "");
        assert_eq!(
            modes(&[(USER, "system:serviceaccount:a:bot")]),
            "serviceaccount"
        );
        assert_eq!(modes(&[(USER, "jane"), (GROUP, "x")]), "user-info");
        assert_eq!(modes(&[(USER, "jane"), (GROUP, "system:masters")]), "");
    }
}
