//! Whether a state is good. Colours only repeat what the text says.

/// How a state is marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Good,
    /// Ended, or turned off on purpose.
    Quiet,
    /// In transition to another state.
    Waiting,
    Bad,
}

const GOOD: [&str; 8] = [
    "Running",
    "Ready",
    "Bound",
    "Active",
    "Available",
    "Established",
    "Normal",
    "True",
];
const QUIET: [&str; 9] = [
    "Completed",
    "Complete",
    "Succeeded",
    "Suspended",
    "Released",
    "Cordoned",
    "Asleep",
    "Scaled to zero",
    "Other",
];
const WAITING: [&str; 10] = [
    "Pending",
    "Starting",
    "ContainerCreating",
    "PodInitializing",
    "Terminating",
    "Not ready",
    "Ready,SchedulingDisabled",
    "Updating",
    "Suspect",
    "No backends",
];

impl Tone {
    /// The tone of a state, such as a pod's `CrashLoopBackOff`.
    pub(crate) fn of_state(state: &str) -> Self {
        match state {
            _ if GOOD.contains(&state) => Self::Good,
            _ if QUIET.contains(&state) => Self::Quiet,
            _ if WAITING.contains(&state) => Self::Waiting,
            // How many init containers have ended.
            _ if state
                .strip_prefix("Init:")
                .is_some_and(|rest| rest.contains('/')) =>
            {
                Self::Waiting
            }
            _ => Self::Bad,
        }
    }

    /// The tone of a cell in a table. `None` for columns that are not states.
    pub(crate) fn of_cell(column: &str, text: &str) -> Option<Self> {
        match column {
            "Status" | "Phase" | "Type" if text.is_empty() || text.starts_with('<') => None,
            "Status" | "Phase" => Some(Self::of_state(text)),
            "Type" if text == "Warning" => Some(Self::Waiting),
            // E.g. 2/5.
            "Ready" => text
                .split_once('/')
                .filter(|(ready, wanted)| ready != wanted)
                .map(|_| Self::Waiting),
            _ => None,
        }
    }

    /// The CSS class.
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Quiet => "quiet",
            Self::Waiting => "waiting",
            Self::Bad => "bad",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_states_of_pods_are_bad() {
        for (state, tone) in [
            ("Running", Tone::Good),
            ("Init:1/2", Tone::Waiting),
            ("Init:CrashLoopBackOff", Tone::Bad),
            ("ErrImagePull", Tone::Bad),
            ("Completed", Tone::Quiet),
        ] {
            assert_eq!(Tone::of_cell("Status", state), Some(tone), "{state}");
        }
        assert_eq!(
            [Tone::of_cell("Ready", "2/5"), Tone::of_cell("Ready", "5/5")],
            [Some(Tone::Waiting), None]
        );
        assert_eq!(Tone::of_cell("Type", "ClusterIP"), None);
        assert_eq!(Tone::of_cell("Status", "<none>"), None);
    }
}
