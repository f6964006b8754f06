//! Resolves `svc/web`, `deploy/web`, namespaces and label selectors to the names and addresses
//! in the nodes' tables.

use std::collections::HashSet;

use anyhow::{Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::ResourceExt;
use skep_inspect::v1;

use super::context::Context;
use super::object::{Kind, Object, has_finished};
use crate::name::is_name;
use crate::output::filter::{Filter, Selection};
use crate::transport::api::list;

/// What the rows of a command are about, and so what `-n` and `-l` select.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Services,
    Pods,
    /// Pods, of which the rows only have addresses.
    Addresses,
    /// Pods, of which the rows only have labels.
    Identities,
    /// The rows have no namespace.
    Nodes,
    /// The command applies the flags itself.
    Own,
}

impl Context {
    /// Turns the flags and the argument of `get` into the printer's filter.
    ///
    /// # Errors
    /// An object does not exist, or the API server is needed and does not answer.
    pub(crate) async fn select(
        &mut self,
        mut filter: Filter,
        subject: Subject,
        target: Option<&str>,
    ) -> Result<()> {
        ensure!(
            is_name(&self.default_namespace()),
            "invalid namespace {:?}",
            self.default_namespace()
        );
        self.selects_nodes = subject == Subject::Nodes;
        let mut target = target.map(str::to_owned);

        // An argument with a namespace of its own overrides the default.
        let names_namespace = [&target, &filter.service, &filter.pod]
            .into_iter()
            .flatten()
            .any(|it| it.contains('/'));

        for argument in [&target, &filter.pod, &filter.service]
            .into_iter()
            .flatten()
        {
            self.note_namespace(argument);
        }

        // A flag that names a workload becomes a selection, because no row has that name.
        let mut selections = Vec::new();
        for (flag, kind) in [
            (&mut filter.service, Kind::Service),
            (&mut filter.pod, Kind::Pod),
        ] {
            let Some(text) = flag.take() else { continue };
            match self.object(&text) {
                Some(object) if object.kind == kind => {
                    *flag = Some(object.full_name() + &object.suffix);
                }
                Some(object) => selections.push(self.select_object(&object, subject).await?),
                None => *flag = Some(self.qualify(&text)),
            }
        }

        if let Some(object) = target.as_deref().and_then(|text| self.object(text)) {
            let is_in_rows = object.kind == Kind::Service
                && matches!(subject, Subject::Services | Subject::Addresses);
            target = is_in_rows.then(|| object.full_name() + &object.suffix);
            if !is_in_rows {
                selections.push(self.select_object(&object, subject).await?);
            }
        }

        match (
            subject,
            self.selector(),
            self.namespace().filter(|_| !names_namespace),
        ) {
            (Subject::Nodes, Some(_), _) => {
                ensure!(self.is_cluster(), "-l selects nodes here: add --cluster");
            }
            (Subject::Nodes | Subject::Own, ..) | (_, None, None) => {}
            (Subject::Services, Some(selector), namespace) => {
                let services: Vec<Service> = list(&self.client()?, namespace, selector).await?;
                selections.push(Selection {
                    namespace: None,
                    names: services.iter().map(full_name).collect(),
                });
            }
            (_, Some(selector), namespace) => {
                let pods: Vec<Pod> = list(&self.client()?, namespace, selector).await?;
                selections.push(self.select_pods(&pods, subject).await?);
            }
            (_, None, Some(namespace)) => {
                selections.push(self.select_namespace(namespace, subject).await?);
            }
        }

        self.target = target;
        self.out.set_filter(Filter {
            selections,
            ..filter
        });
        Ok(())
    }

    async fn select_object(&self, object: &Object, subject: Subject) -> Result<Selection> {
        ensure!(
            object.suffix.is_empty(),
            "{} takes no port here: use --port",
            object.full_name()
        );
        let client = self.client()?;
        let pods = object.pods(&client).await?;
        if subject != Subject::Services {
            return self.select_pods(&pods, subject).await;
        }

        // In a table of Services, a workload stands for the Services that select its pods.
        let selects_one = |service: &&Service| {
            let selector = service
                .spec
                .as_ref()
                .and_then(|spec| spec.selector.as_ref())
                .filter(|it| !it.is_empty());
            selector.is_some_and(|it| {
                pods.iter().any(|pod| {
                    it.iter()
                        .all(|(key, value)| pod.labels().get(key) == Some(value))
                })
            })
        };

        let services: Vec<Service> = list(&client, Some(&object.namespace), "").await?;
        Ok(Selection {
            namespace: None,
            names: services.iter().filter(selects_one).map(full_name).collect(),
        })
    }

    async fn select_pods(&self, pods: &[Pod], subject: Subject) -> Result<Selection> {
        let mut names: HashSet<String> = pods.iter().flat_map(own_addresses).collect();
        if subject == Subject::Identities {
            let labels = self.each(async |source| {
                let all = source
                    .get::<Vec<v1::Identity>>("identity", &[])
                    .await?
                    .into_iter();
                Ok(all
                    .filter(|one| names.contains(&one.address))
                    .map(|one| one.labels)
                    .collect::<HashSet<_>>())
            });
            let labels = labels.await?;
            names.extend(labels.into_iter().flat_map(|(_, labels)| labels));
        }

        names.extend(pods.iter().map(full_name));
        Ok(Selection {
            namespace: None,
            names,
        })
    }

    async fn select_namespace(&self, namespace: &str, subject: Subject) -> Result<Selection> {
        let mut names = HashSet::new();
        if subject == Subject::Addresses {
            let nodes = self
                .each(async |source| source.get::<Vec<v1::Endpoint>>("endpoint", &[]).await)
                .await?;
            let pods = nodes.into_iter().flat_map(|(_, pods)| pods);
            names.extend(
                pods.filter(|one| one.pod.split('/').next() == Some(namespace))
                    .map(|one| one.address),
            );
        }

        Ok(Selection {
            namespace: Some(namespace.to_owned()),
            names,
        })
    }
}

/// None for a finished pod, whose address may be reused, and for one in the host network.
pub(crate) fn own_addresses(pod: &Pod) -> impl Iterator<Item = String> {
    let is_in_host = pod.spec.as_ref().and_then(|it| it.host_network) == Some(true);
    let status = pod.status.iter();
    let listed = status.filter(move |_| !is_in_host && !has_finished(pod));
    listed
        .flat_map(|it| it.pod_ips.iter().flatten())
        .map(|it| it.ip.clone())
}

pub(crate) fn full_name(object: &impl ResourceExt) -> String {
    format!(
        "{}/{}",
        object.namespace().unwrap_or_default(),
        object.name_any()
    )
}
