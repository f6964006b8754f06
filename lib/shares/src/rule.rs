//! The columns of the table.

/// The last `1 / RESERVE_DIVISOR` of a [`Budget`] is for owners that have little.
const RESERVE_DIVISOR: u64 = 4;
/// An owner gets this fraction of what the others leave of the reserve.
const RESERVE_SHARE_DIVISOR: u64 = 32;

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    /// The name of the row's constant.
    pub name: &'static str,
    /// Where the resource is, such as `Servers`.
    pub section: &'static str,
    /// What is shared, and what happens beyond an owner's share. Markdown.
    pub description: &'static str,
    /// Who is charged.
    pub owner: Owner,
    /// How the resource is divided.
    pub rule: Rule,
    /// The file that charges the owner, relative to the repository.
    pub source: &'static str,
}

/// Who is charged for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A namespace.
    Namespace,
    /// A pod.
    Pod,
    /// A Service.
    Service,
    /// A node.
    Node,
    /// A user, a node, a join token, or the service accounts of one namespace.
    Credential,
    /// A linked cluster.
    Cluster,
    /// A client's IPv4 address or IPv6 /64.
    Source,
}

/// How a resource is divided among its owners.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "each variant is named after its type")]
pub enum Rule {
    Pool(Pool),
    Queue(Queue),
    Quota(Quota),
    Budget(Budget),
    Custom(Custom),
}

/// Permits for work, which go to the owner that has held them for the least time
/// (`skep_fair::FairPool`).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Pool {
    /// Permits in total.
    pub permits: usize,
    /// Permits that one owner may hold. With fewer than `permits`, one owner cannot make another
    /// wait.
    pub owner_permits: usize,
    /// Callers of one owner that may wait. One that gave up counts until its turn comes.
    pub owner_waiters: usize,
}

/// Items that are served in the order of the time that their owners have used
/// (`skep_fair::FairQueue`).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Queue {}

/// An amount with a fixed limit for each account, and a reserve for the control plane and nodes
/// (`skep_https::Quota`).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Quota {
    /// The amount for all accounts.
    pub total: usize,
    /// The amount for one account.
    pub owner: usize,
}

/// An amount that owners hold for a long time. Each gets a fraction of what the others leave: a
/// dynamic threshold (Choudhury and Hahne, 1998). A few owners would still take nearly everything,
/// so the last quarter is given out in much smaller shares.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Budget {
    /// The amount for all owners.
    pub total: u64,
    /// An owner gets `1 / divisor` of what the others leave of the first three quarters.
    pub divisor: u64,
}

/// A rule that the resource implements itself, for example in the kernel.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Custom {
    /// The test that fills the resource as one owner, while another must be served.
    pub test: &'static str,
    /// The eBPF maps that hold the resource.
    pub maps: &'static [&'static str],
}

impl Pool {
    /// This pool on a machine that has room for another number of permits. An owner keeps its
    /// fraction of them.
    #[must_use]
    pub fn with_permits(self, permits: usize) -> Self {
        Self {
            permits,
            owner_permits: (permits.saturating_mul(self.owner_permits) / self.permits).max(1),
            ..self
        }
    }
}

impl Budget {
    /// This budget with a configured total.
    #[must_use]
    pub const fn with_total(self, total: u64) -> Self {
        Self { total, ..self }
    }

    /// The most that one owner may hold, while all other owners together hold `others`.
    #[must_use]
    pub fn share(self, others: u64) -> u64 {
        let left = self.total.saturating_sub(others);
        let unreserved = left.saturating_sub(self.total / RESERVE_DIVISOR);
        (unreserved / self.divisor).max(left.div_ceil(RESERVE_SHARE_DIVISOR))
    }
}
