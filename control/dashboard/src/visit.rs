//! A page request: its user and the selected namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;

use crate::api::{Api, ApiError};
use crate::check::Checker;
use crate::escape::query;
use crate::kind::{Kind, MORE, NAMESPACES, PODS};
use crate::network::FlowCollector;
use crate::summary::Summary;

/// Maximum namespaces in which access is checked for a user who cannot list all of them.
const CHECKED_MAX: usize = 500;

/// The state that the pages of all users share.
pub(crate) struct Shared {
    pub summary: Arc<Summary>,
    pub checker: Arc<Checker>,
    pub collector: FlowCollector,
}

/// The context that every page gets.
pub(crate) struct Visit {
    pub api: Api,
    pub summary: Arc<Summary>,
    pub checker: Arc<Checker>,
    /// The user's name.
    pub user: String,
    /// Whether the user can sign out.
    pub has_token: bool,
    /// The chosen namespace. `None` means all.
    pub namespace: Option<String>,
    /// The namespaces that the user can select.
    pub namespaces: Vec<String>,
    /// Whether the user may list the pods of all namespaces.
    pub sees_all: bool,
    /// The parameters of the URL.
    pub query: Query,
}

/// The parameters of a URL or of a form.
#[derive(Default)]
pub(crate) struct Query(BTreeMap<String, String>);

impl Query {
    pub(crate) fn parse(text: &[u8]) -> Self {
        Self(form_urlencoded::parse(text).into_owned().collect())
    }

    /// A parameter without surrounding space; empty if it is not there.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0
            .get(name)
            .map(|value| value.trim())
            .unwrap_or_default()
    }

    /// A text as it was sent.
    pub(crate) fn take(&mut self, name: &str) -> String {
        self.0.remove(name).unwrap_or_default()
    }
}

impl Visit {
    /// Asks the API for the user and their accessible namespaces. A user without cluster-wide
    /// access sees the first namespace that they can access.
    ///
    /// # Errors
    /// The API does not authenticate the user.
    pub(crate) async fn new(
        api: Api,
        has_token: bool,
        query: Query,
        shared: &Shared,
    ) -> Result<Self, ApiError> {
        let (user, sees_all, lists) = futures::join!(
            api.user(),
            api.may("list", &PODS, "", None),
            api.may("list", &NAMESPACES, "", None)
        );
        let mut namespaces = shared.summary.namespaces();
        if !lists {
            namespaces.truncate(CHECKED_MAX);
            let may = join_all(
                namespaces
                    .iter()
                    .map(|name| api.may("list", &PODS, "", Some(name))),
            )
            .await;
            let mut may = may.into_iter();
            namespaces.retain(|_| may.next() == Some(true));
        }
        let chosen = Some(query.get("namespace").to_owned()).filter(|name| !name.is_empty());
        let namespace = chosen.or_else(|| namespaces.first().filter(|_| !sees_all).cloned());
        Ok(Self {
            api,
            summary: Arc::clone(&shared.summary),
            checker: Arc::clone(&shared.checker),
            user: user?,
            has_token,
            namespace,
            namespaces,
            sees_all,
            query,
        })
    }

    /// A path with the chosen namespace.
    pub(crate) fn link(&self, path: &str) -> String {
        self.link_with(path, &[])
    }

    /// The same with further parameters.
    pub(crate) fn link_with(&self, path: &str, more: &[(&str, &str)]) -> String {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        format!(
            "{path}{}",
            query(&[&[("namespace", namespace)], more].concat())
        )
    }

    /// The page that lists the objects of a kind.
    pub(crate) fn list_link(&self, kind: &Kind<'_>) -> String {
        let section = kind.section();
        let name = (section == MORE.path).then_some(kind.plural);
        self.link_with(
            &format!("/ui/{section}"),
            &[("kind", name.unwrap_or_default())],
        )
    }
}
