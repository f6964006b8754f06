//! The state of a pod in the runtime.

use std::cmp::Reverse;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::LinuxContainerUser;

/// A pod's sandboxes and containers, the newest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Runtime {
    pub(crate) sandboxes: Vec<Sandbox>,
    pub(crate) containers: Vec<Container>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sandbox {
    pub(crate) id: String,
    pub(crate) attempt: u32,
    pub(crate) ready: bool,
    pub(crate) created: Timestamp,
    /// Empty for host-network pods, and until the network is set up.
    pub(crate) ips: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) sandbox: String,
    pub(crate) name: String,
    /// The restart count of this instance.
    pub(crate) attempt: u32,
    /// The number of restarts of all the pod's containers before this instance.
    pub(crate) round: u32,
    /// The identity of its first process, if the runtime reports it.
    pub(crate) user: Option<LinuxContainerUser>,
    /// The paths of its recursively read-only mounts.
    pub(crate) recursive_mounts: Vec<String>,
    /// The hash of its spec.
    pub(crate) hash: String,
    /// The image's name in the pod's spec.
    pub(crate) image: String,
    pub(crate) image_id: String,
    pub(crate) created: Timestamp,
    pub(crate) state: State,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum State {
    Created,
    Running { started: Timestamp },
    Exited(Exit),
    Unknown,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Exit {
    pub(crate) code: i32,
    /// `Completed`, `Error`, `OOMKilled`, …
    pub(crate) reason: String,
    /// The termination message.
    pub(crate) message: String,
    pub(crate) started: Timestamp,
    pub(crate) finished: Timestamp,
}

impl Container {
    pub(crate) fn running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    pub(crate) fn exit(&self) -> Option<&Exit> {
        match &self.state {
            State::Exited(exit) => Some(exit),
            _ => None,
        }
    }

    /// Whether the container may have a running process.
    pub(crate) fn alive(&self) -> bool {
        matches!(self.state, State::Running { .. } | State::Unknown)
    }
}

impl Runtime {
    /// The newest sandbox, if it is ready.
    pub(crate) fn ready_sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|sandbox| sandbox.ready)
    }

    /// Every instance of a container, newest first.
    pub(crate) fn instances<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Container> {
        self.containers
            .iter()
            .filter(move |container| container.name == name)
    }

    /// The newest instance in any sandbox.
    pub(crate) fn latest<'a>(&'a self, name: &'a str) -> Option<&'a Container> {
        self.instances(name).next()
    }

    /// The newest instance in one sandbox.
    pub(crate) fn latest_in<'a>(
        &'a self,
        sandbox: &'a str,
        name: &'a str,
    ) -> Option<&'a Container> {
        self.instances(name)
            .find(|container| container.sandbox == sandbox)
    }

    /// Whether nothing of the pod runs.
    pub(crate) fn stopped(&self) -> bool {
        !self.containers.iter().any(Container::alive)
            && !self.sandboxes.iter().any(|sandbox| sandbox.ready)
    }

    /// Sorts both lists, newest first. Sorts by attempt, because the clock may have been set back.
    pub(crate) fn sort(&mut self) {
        self.sandboxes
            .sort_by_key(|sandbox| Reverse((sandbox.attempt, sandbox.created)));
        self.containers
            .sort_by_key(|container| Reverse((container.attempt, container.created)));
    }
}
