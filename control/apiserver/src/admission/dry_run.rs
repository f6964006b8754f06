//! Warnings about the effect that a write would have, from components outside the API server.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use skep_registry::Object;

use super::{Admission, Attributes, Options};
use crate::request::UserInfo;

/// Adds warnings to the response to a dry run.
pub trait DryRunAdvisor: Send + Sync {
    /// Whether it has warnings for a resource, if the write is by this field manager.
    fn concerns(&self, group: &str, plural: &str, field_manager: Option<&str>) -> bool;

    /// The warnings for an object that `user` would have created or changed. It is valid, and has
    /// passed admission.
    fn warnings(&self, user: UserInfo, object: serde_json::Value) -> BoxFuture<'_, Vec<String>>;
}

impl Admission {
    pub(crate) async fn advise(&self, attributes: &Attributes<'_>, object: &dyn Object) {
        let request = attributes.request;
        let served = &attributes.target.served;
        let Options::Write { field_manager, .. } = &request.options else {
            return;
        };
        let concerns = |it: &Arc<dyn DryRunAdvisor>| {
            it.concerns(&served.group, &served.plural, field_manager.as_deref())
        };
        if let Some(advisor) = self.advisor.get().and_then(Weak::upgrade).filter(concerns) {
            request.warnings.extend(
                advisor
                    .warnings(UserInfo::clone(&request.user), object.to_value())
                    .await,
            );
        }
    }
}
