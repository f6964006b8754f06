//! The controllers of kube-controller-manager, one module each.
//!
//! [`run`] starts them all. Each implements [`skep_reconcile::Reconciler`] in its `run.rs`;
//! `plan.rs` holds the decisions and is pure.
//!
//! Invariants:
//! * all controllers of a process share one watch per resource;
//! * the caches contain this process's own writes, so controllers need no expectations;
//! * every write to an existing object has its resource version or UID as a precondition.
//!
//! Tasks: one per controller and one for each of its reconciles, one per watched resource, one per
//! event recorder.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod admissionpolicy;
mod attachdetach;
mod backoff;
mod bootstrap;
mod cloud;
mod clusterrole;
mod context;
mod controller;
mod credential;
mod cronjob;
mod csr;
mod daemonset;
mod deployment;
mod devicetaint;
mod disruption;
mod endpoints;
mod endpointslice;
mod ephemeral;
mod error;
mod garbagecollector;
mod gateway;
mod hash;
mod history;
mod job;
mod legacytoken;
mod loadbalancer;
mod localvolume;
mod multicluster;
mod namespace;
mod node;
mod nodeipam;
mod nodelifecycle;
mod objects;
mod options;
mod owned;
mod owner;
mod persistentvolume;
mod pod;
mod pod_control;
mod podautoscaler;
mod podcertificate;
mod podgc;
mod protection;
mod replicaset;
mod resourceclaim;
mod resourcequota;
mod rootca;
mod scale;
mod scaletozero;
mod selection;
mod service;
mod serviceaccount;
mod servicecidr;
mod statefulset;
mod storagemigration;
mod trustbundle;
mod ttlafterfinished;
mod watches;

use futures::future::BoxFuture;
use skep_informer::Informers;
pub use skep_reconcile::CancellationToken;
use tokio::task::JoinSet;

pub use crate::cloud::client::Plugin as CloudPlugin;
use crate::context::Context;
pub use crate::controller::{Controller, UnknownController};
pub use crate::credential::{IssuedCertificate, IssuedCertificateSpec};
pub use crate::gateway::GATEWAY_CONTROLLER;
pub use crate::loadbalancer::definition as load_balancer_ip_pools;
pub use crate::localvolume::LOCAL_VOLUME_DRIVER;
pub use crate::options::{
    CertificateOrder, NodeHealth, Options, PodRange, PodRangeError, Sign, SignToken, Signer,
    TokenSigner,
};
pub use crate::scaletozero::ScaleToZeroAddon;

/// Runs the controllers until `stop` is cancelled. They use the client of the informers. They wait
/// until the API is reachable. A controller that ends early is restarted.
#[inline(never)]
pub fn run(
    informers: Informers,
    options: Options,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(run_unboxed(informers, options, stop))
}

async fn run_unboxed(informers: Informers, options: Options, stop: CancellationToken) {
    let stop = stop.child_token();
    let _stop_all = stop.clone().drop_guard();
    let client = informers.client().clone();
    let reconcile = skep_reconcile::Options::default();
    let context = Context {
        client,
        informers,
        reconcile,
        stop: stop.clone(),
    };
    let mut running = JoinSet::new();
    for controller in Controller::ALL
        .into_iter()
        .filter(|controller| !options.disabled.contains(controller))
    {
        running.spawn(supervise(controller, context.clone(), options.clone()));
    }
    running.join_all().await;
    // All may be disabled.
    stop.cancelled().await;
}

async fn supervise(controller: Controller, context: Context, options: Options) {
    let start = || async {
        // Tasks that a failed run spawned stop with it.
        let stop = context.stop.child_token();
        let _stop = stop.clone().drop_guard();
        match controller.task(
            Context {
                stop,
                ..context.clone()
            },
            &options,
        ) {
            Some(task) => task.await,
            None => context.stop.cancelled().await,
        }
    };
    skep_supervisor::supervise(controller.name(), &context.stop, start).await;
}
