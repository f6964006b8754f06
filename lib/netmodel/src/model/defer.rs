//! Decides when the specs of a changed Service are computed: at once, or in its turn.

use super::{Model, Outcome};
use crate::ObjectName;
use crate::spec::FrontendAddress;

impl Model {
    /// Defers changes of Services and slices. A Service's specs are computed on its next change
    /// that is not deferred, or by [`Model::flush`] or [`Model::flush_service`]. Many changes of a
    /// large Service thus cost as much as one.
    pub fn defer(&mut self, is_deferring: bool) {
        self.is_deferring = is_deferring;
    }

    /// Ends deferring, and computes the specs that are out of date.
    pub fn flush(&mut self) -> Outcome {
        self.is_deferring = false;
        let mut all = Outcome::default();
        // Computing one Service may also compute other deferred ones.
        while let Some(service) = self.deferred.first().cloned() {
            all.extend(self.flush_service(&service));
        }
        all
    }

    /// Computes the specs of a Service, if they are out of date.
    pub fn flush_service(&mut self, service: &ObjectName) -> Outcome {
        if self.is_deferred(service) {
            self.refresh_specs(service)
        } else {
            Outcome::default()
        }
    }

    /// Whether the specs of a Service are out of date.
    pub fn is_deferred(&self, service: &ObjectName) -> bool {
        self.deferred.contains(service)
    }

    /// Follows any change of a Service.
    pub(super) fn refresh(&mut self, service: &ObjectName) -> Outcome {
        // A summary is valid only while nothing but slices has changed.
        self.summaries.remove(service);
        self.invalidate(service)
    }

    /// Follows a change of a Service's slices alone.
    pub(super) fn refresh_slices(&mut self, service: &ObjectName) -> Outcome {
        // A slice may come before its Service. A deleted Service that is deferred still has specs.
        let is_known = self.services.contains_key(service) || self.is_deferred(service);
        if is_known {
            self.invalidate(service)
        } else {
            Outcome::default()
        }
    }

    /// Computes the specs of a Service, or marks them as out of date if that is deferred.
    pub(super) fn invalidate(&mut self, service: &ObjectName) -> Outcome {
        if !self.is_deferring {
            return self.refresh_specs(service);
        }

        // The API server may give this Service's addresses to another one before its turn. They are
        // noted, so that the other's computation takes them away first.
        let is_new = self.deferred.insert(service.clone());
        if is_new {
            let current: Vec<_> = self
                .allocated(service)
                .map(|key| (key, service.clone()))
                .collect();
            self.outdated.extend(current);
        }
        Outcome {
            deferred: Vec::from_iter(is_new.then(|| service.clone())),
            ..Outcome::default()
        }
    }

    /// Takes the deferred Services that hold one of a Service's cluster IPs or node ports.
    pub(super) fn take_outdated(&mut self, service: &ObjectName) -> Vec<ObjectName> {
        let keys = if self.outdated.is_empty() {
            Vec::new()
        } else {
            self.allocated(service).collect()
        };
        keys.iter()
            .filter_map(|key| self.outdated.remove(key))
            .filter(|other| other != service)
            .collect()
    }

    /// The cluster IPs, with port 0, and the node ports that a Service is served at.
    fn allocated<'a>(
        &'a self,
        service: &'a ObjectName,
    ) -> impl Iterator<Item = (FrontendAddress, u16)> {
        let frontends = self
            .specs
            .get(service)
            .into_iter()
            .flatten()
            .flat_map(|spec| &spec.frontends);
        let keys = frontends.filter_map(|frontend| match frontend.address {
            FrontendAddress::Ip(_) => Some((frontend.address, 0)),
            FrontendAddress::Node => Some((frontend.address, frontend.port)),
            _ => None,
        });
        keys.chain(
            self.health
                .get(service)
                .map(|check| (FrontendAddress::Node, check.port)),
        )
    }
}
