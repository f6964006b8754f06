//! Authorization: administrators may do everything, nodes what their pods need, and all users what
//! roles grant.

mod escalation;
mod node;
mod order;
mod roles;
mod webhook;

use std::fmt;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use k8s_openapi::api::rbac::v1::PolicyRule;
use skep_rbac::{Grant, RoleKey, RoleNotFound};
use skep_registry::Registry;

pub use skep_rbac::Action;

pub(crate) use self::escalation::{GrantError, check_grant};
use self::node::Nodes;
pub(crate) use self::node::is_own_lease;
use self::order::Mode;
pub(crate) use self::order::Order;
use self::roles::Roles;
use crate::cache::EventHandler;
use crate::object::Served;
use crate::request::UserInfo;
use crate::response::status::ApiError;
use crate::storage::Storage;

/// Members of this group may do everything.
const MASTERS: &str = "system:masters";
const TOO_MANY_RULES: &str = "RBAC: the user has too many RoleBindings and rules in this \
    namespace, and only the first were read; remove or shorten some";

/// The result of an authorization.
#[derive(Clone, Debug)]
pub enum Decision {
    /// The action is allowed.
    Allowed(Reason),
    /// No authorizer allows the action. The text explains why, and may be empty.
    NoOpinion(String),
    /// A webhook denies the action, so later authorizers were skipped.
    Denied(String),
    /// A webhook failed, and no other authorizer allows the action.
    Failed {
        /// The webhook that failed.
        error: String,
        /// Whether its failure policy is `Deny`.
        is_denied: bool,
    },
}

impl Decision {
    /// The response to a request that is not allowed: 403, or 500 if an authorizer failed, as in
    /// `k8s.io/apiserver/pkg/endpoints/filters`.
    pub(crate) fn check(self, user: &UserInfo, action: &Action<'_>) -> Result<(), ApiError> {
        let why = match self {
            Self::Allowed(_) => return Ok(()),
            Self::Failed { error, .. } => return Err(ApiError::internal(&error)),
            Self::NoOpinion(why) | Self::Denied(why) => refusal(user, action, &why),
        };
        Err(match action {
            Action::Resource {
                group,
                resource,
                name,
                ..
            } => ApiError::forbidden(resource, group, name.unwrap_or_default(), &why),
            Action::Path { .. } => ApiError::forbidden_path(&why),
        })
    }
}

/// Why an action is allowed.
#[derive(Clone, Debug)]
pub enum Reason {
    /// By membership in an administrators' group, or because the object belongs to the node.
    Given,
    /// A role grants it.
    Role(Grant),
    /// A webhook allows it, with an optional reason.
    Webhook(String),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given => Ok(()),
            Self::Role(grant) => grant.fmt(f),
            Self::Webhook(why) => f.write_str(why),
        }
    }
}

/// Decides whether a user may perform an action.
pub trait Authorizer: Send + Sync {
    /// Decides one action.
    fn decide(&self, user: &UserInfo, action: &Action<'_>) -> Decision;
}

/// The authorizers in upstream's order. Their state comes from the watch cache.
#[derive(Default)]
pub(crate) struct Authorizers {
    nodes: Arc<Nodes>,
    roles: Arc<Roles>,
    /// `None` means nodes, then roles.
    order: OnceLock<Arc<ArcSwap<Order>>>,
}

impl Authorizers {
    /// The event handlers that keep the authorizers up to date, with their resources.
    pub(crate) fn event_handlers(
        &self,
        registry: &Arc<Registry>,
    ) -> Vec<(Served, Arc<dyn EventHandler>)> {
        let mut all = roles::event_handlers(&self.roles);
        all.extend(node::event_handlers(&self.nodes));
        let find = |(group, plural, handler)| {
            Some((Served::find(registry, group, "v1", plural)?, handler))
        };
        all.into_iter().filter_map(find).collect()
    }

    /// All rules that apply to a user in a namespace, and the roles that are missing.
    pub(crate) fn rules(
        &self,
        user: &UserInfo,
        namespace: Option<&str>,
    ) -> (Vec<PolicyRule>, Vec<RoleNotFound>) {
        self.roles.rules(user, namespace)
    }

    /// The rules of a role.
    pub(crate) fn role(&self, key: &RoleKey) -> Result<Vec<PolicyRule>, RoleNotFound> {
        self.roles.role(key)
    }

    /// Sets the order of authorizers, which may include webhooks.
    pub(crate) fn set_order(&self, order: Arc<ArcSwap<Order>>) {
        // It is set only at startup.
        let _ = self.order.set(order);
    }

    /// Decides an action of a client. Unlike [`Authorizer::decide`], this asks webhooks, and waits
    /// until the cache has the latest grants.
    pub(crate) async fn authorize(
        &self,
        storage: &Storage,
        user: &UserInfo,
        action: &Action<'_>,
    ) -> Result<Decision, ApiError> {
        self.authorize_selection(storage, user, action, None).await
    }

    /// As [`Authorizers::authorize`], for a list or watch that selects `spec.nodeName`.
    pub(crate) async fn authorize_selection(
        &self,
        storage: &Storage,
        user: &UserInfo,
        action: &Action<'_>,
        selected_node: Option<&str>,
    ) -> Result<Decision, ApiError> {
        let ask = |mode: &Mode| self.ask(mode, user, action, selected_node);
        let Some(order) = self
            .order
            .get()
            .map(|order| order.load_full())
            .filter(|_| !user.is_in(MASTERS))
        else {
            let decision = self.decide_selection(user, action, selected_node);
            if matches!(decision, Decision::Allowed(_)) {
                return Ok(decision);
            }
            storage.catch_up().await?;
            return Ok(self.decide_selection(user, action, selected_node));
        };
        let own = |mode: &&Mode| !matches!(mode, Mode::Webhook(_));
        let mut why = Vec::new();
        let mut failure = None;
        for (place, mode) in order.0.iter().enumerate() {
            let reason = match mode {
                Mode::Webhook(webhook) => match webhook.decide(user, action).await {
                    Decision::NoOpinion(why) => why,
                    failed @ Decision::Failed {
                        is_denied: false, ..
                    } => {
                        failure = Some(failed);
                        continue;
                    }
                    decision => return Ok(decision),
                },
                mode => match ask(mode) {
                    Ok(reason) => return Ok(Decision::Allowed(reason)),
                    Err(why) if order.0[place + 1..].iter().any(|mode| own(&mode)) => why,
                    Err(why) => {
                        storage.catch_up().await?;
                        let mut again = order.0[..=place].iter().filter(own);
                        match again.find_map(|mode| ask(mode).ok()) {
                            Some(reason) => return Ok(Decision::Allowed(reason)),
                            None => why,
                        }
                    }
                },
            };
            why.extend(Some(reason).filter(|reason| !reason.is_empty()));
        }
        Ok(failure.unwrap_or_else(|| Decision::NoOpinion(why.join("\n"))))
    }

    /// Consults an authorizer other than a webhook.
    fn ask(
        &self,
        mode: &Mode,
        user: &UserInfo,
        action: &Action<'_>,
        selected_node: Option<&str>,
    ) -> Result<Reason, String> {
        match (mode, user.node()) {
            (Mode::Node, Some(node)) => self
                .nodes
                .decide(node, action, selected_node)
                .map(|()| Reason::Given),
            (Mode::Rbac, _) => self.by_role(user, action),
            _ => Err(String::new()),
        }
    }

    fn decide_selection(
        &self,
        user: &UserInfo,
        action: &Action<'_>,
        selected_node: Option<&str>,
    ) -> Decision {
        if user.is_in(MASTERS) {
            return Decision::Allowed(Reason::Given);
        }
        let mut why = Vec::new();
        for mode in [Mode::Node, Mode::Rbac] {
            match self.ask(&mode, user, action, selected_node) {
                Ok(reason) => return Decision::Allowed(reason),
                Err(reason) => why.extend(Some(reason).filter(|reason| !reason.is_empty())),
            }
        }
        Decision::NoOpinion(why.join("\n"))
    }

    /// Whether a role grants an action.
    fn by_role(&self, user: &UserInfo, action: &Action<'_>) -> Result<Reason, String> {
        let explain = |denial: skep_rbac::Denial| match missing_text(&denial.missing) {
            _ if denial.is_truncated => TOO_MANY_RULES.to_owned(),
            Some(text) => format!("RBAC: {text}"),
            None => String::new(),
        };
        let decided = self.roles.decide(user, action);
        decided.map(Reason::Role).map_err(explain)
    }

    pub(crate) fn allows(&self, user: &UserInfo, action: &Action<'_>) -> bool {
        matches!(self.decide(user, action), Decision::Allowed(_))
    }
}

impl Authorizer for Authorizers {
    fn decide(&self, user: &UserInfo, action: &Action<'_>) -> Decision {
        self.decide_selection(user, action, None)
    }
}

/// Missing roles, formatted as upstream formats a list of errors.
pub(crate) fn missing_text(missing: &[RoleNotFound]) -> Option<String> {
    match missing {
        [] => None,
        [one] => Some(one.to_string()),
        many => Some(format!(
            "[{}]",
            many.iter()
                .map(RoleNotFound::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        )),
    }
}

/// A denial in upstream's wording, without `… is forbidden: `.
pub(crate) fn refusal(user: &UserInfo, action: &Action<'_>, why: &str) -> String {
    let user = &user.name;
    let text = match action {
        Action::Resource {
            verb,
            group,
            resource,
            subresource,
            namespace,
            ..
        } => {
            let resource = if subresource.is_empty() {
                (*resource).to_owned()
            } else {
                format!("{resource}/{subresource}")
            };
            let place = match namespace {
                Some(namespace) => format!("in the namespace \"{namespace}\""),
                None => "at the cluster scope".to_owned(),
            };
            format!(
                "User \"{user}\" cannot {verb} resource \"{resource}\" in API group \"{group}\" {place}"
            )
        }
        Action::Path { verb, path } => format!("User \"{user}\" cannot {verb} path \"{path}\""),
    };
    if why.is_empty() {
        text
    } else {
        format!("{text}: {why}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods(verb: &str) -> Action<'_> {
        Action::Resource {
            verb,
            group: "",
            resource: "pods",
            subresource: "",
            namespace: Some("a"),
            name: None,
        }
    }

    #[test]
    fn without_roles_only_administrators_have_access() {
        let authorizers = Authorizers::default();
        assert!(authorizers.allows(
            &UserInfo::authenticated("root", &[MASTERS]),
            &pods("delete")
        ));
        for user in ["jane", "system:kube-scheduler", "system:anonymous"] {
            assert!(
                !authorizers.allows(&UserInfo::authenticated(user, &["people"]), &pods("get")),
                "{user}"
            );
        }
    }

    #[test]
    fn refusals_name_the_user_and_the_action() {
        let jane = UserInfo::authenticated("jane", &["people"]);
        let text =
            "User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"a\"";
        assert_eq!(refusal(&jane, &pods("list"), ""), text);
        assert_eq!(
            refusal(&jane, &pods("list"), "because"),
            format!("{text}: because")
        );
    }
}
