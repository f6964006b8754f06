//! Reads the API of Skep's node or of a kubelet as a monitoring agent does: directly, with a
//! service account's token, and compressed if the server can.

use anyhow::Result;

use crate::cluster::read;
use crate::fleet::Fleet;

/// A client for the nodes on the machine of a fleet's first node. It needs curl.
pub struct Scraper<'a> {
    fleet: &'a Fleet,
    token: String,
    url: String,
}

impl<'a> Scraper<'a> {
    /// Creates a service account for one node.
    ///
    /// # Errors
    /// The node does not exist, or already has a scraper.
    pub fn new(fleet: &'a Fleet, node: &str) -> Result<Self> {
        let account = format!("scraper-{node}");
        fleet.kubectl(&["create", "serviceaccount", &account])?;
        fleet.kubectl(&[
            "create",
            "clusterrolebinding",
            &account,
            "--clusterrole=cluster-admin",
            &format!("--serviceaccount=default:{account}"),
        ])?;
        let token = fleet.kubectl(&["create", "token", &account])?;

        let field = "-o=jsonpath={.status.daemonEndpoints.kubeletEndpoint.Port}";
        let port = fleet.kubectl(&["get", "node", node, field])?;
        let address = fleet.address(&fleet.find("1")?)?;
        let address = std::net::SocketAddr::new(address, port.trim().parse()?);
        Ok(Self {
            fleet,
            token: token.trim().to_owned(),
            url: format!("https://{address}"),
        })
    }

    /// The body of the response for a path, such as `/metrics`.
    ///
    /// # Errors
    /// The node does not respond with success.
    pub fn get(&self, path: &str) -> Result<String> {
        let mut curl = self.fleet.on_node(&self.fleet.find("1")?, "curl")?;
        curl.args(["--silent", "--show-error", "--fail", "--compressed"])
            .args(["--insecure", "--noproxy", "*", "--max-time", "60"])
            .args(["--oauth2-bearer", &self.token])
            .arg(format!("{}{path}", self.url));
        read(&mut curl)
    }
}
