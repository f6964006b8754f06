/// A bug that can be planted in a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Bug {
    /// A new member founds a cluster of its own instead of waiting until it is added.
    SecondCluster,
    /// The network changes a value on its way to a member.
    ChangedEntry,
    /// The network confirms appended entries that it has lost.
    FalseAnswer,
    /// A watch that is resumed repeats its last revision.
    RepeatedRevision,
    /// A watch that is resumed leaves out a revision.
    SkippedRevision,
    /// Clients read a member's own state, which may be old.
    StaleRead,
    /// A leader expires leases early, as with a clock that is much too fast.
    FastClock,
    /// Cut links are never restored.
    LastingCut,
}
