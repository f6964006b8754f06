//! Control plane components that run elsewhere.

use std::collections::BTreeSet;
use std::str::FromStr;

use skep_controllers::{Controller, UnknownController};

/// The components that this process disables, e.g. because upstream's binaries replace them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Without {
    /// The scheduler.
    pub scheduler: bool,
    /// Some of the controllers.
    pub controllers: BTreeSet<Controller>,
    /// The Service `kube-dns`, which belongs to the DNS servers of our nodes.
    pub dns: bool,
    /// The pages at `/ui`.
    pub dashboard: bool,
}

impl Without {
    /// The upstream components that do the work of the disabled ones, by name.
    #[must_use]
    pub fn components(&self) -> Vec<&'static str> {
        let scheduler = self.scheduler.then_some("kube-scheduler");
        let controllers = (!self.controllers.is_empty()).then_some("kube-controller-manager");
        scheduler.into_iter().chain(controllers).collect()
    }
}

/// Parses a list such as `scheduler,deployment-controller`. `controllers` are all that
/// kube-controller-manager can replace.
impl FromStr for Without {
    type Err = UnknownController;

    fn from_str(parts: &str) -> Result<Self, UnknownController> {
        let mut without = Self::default();
        for part in parts.split(',') {
            match part {
                "scheduler" => without.scheduler = true,
                "dns" => without.dns = true,
                "dashboard" => without.dashboard = true,
                // kube-controller-manager neither approves the serving certificates of nodes nor
                // revokes any, and scales nothing to zero.
                "controllers" => without
                    .controllers
                    .extend(Controller::ALL.into_iter().filter(|controller| {
                        !matches!(
                            controller,
                            Controller::CsrApproving
                                | Controller::IssuedCertificate
                                | Controller::ScaleToZero
                        )
                    })),
                name => {
                    without.controllers.insert(name.parse()?);
                }
            }
        }
        Ok(without)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_listed_by_name() {
        let all: Without = "scheduler,controllers".parse().unwrap();
        assert_eq!(
            all.components(),
            ["kube-scheduler", "kube-controller-manager"]
        );
        assert_eq!(all.controllers.len(), Controller::ALL.len() - 3);
        let one: Without = "deployment-controller,dns,dashboard".parse().unwrap();
        assert_eq!(
            one,
            Without {
                controllers: BTreeSet::from([Controller::Deployment]),
                dns: true,
                dashboard: true,
                ..Without::default()
            }
        );
        assert_eq!("scheduler,api".parse::<Without>().unwrap_err().0, "api");
    }
}
