//! `skep net top` and the map browser, in tmux.

use std::process::Command;

use anyhow::{Context as _, Result};
use skep_e2e::TestCluster;
use skep_testkit::cluster::read;

use crate::run_script;

const SERVICE: &str = "e2e-terminal/web";
const MANIFEST: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {run: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-client}
spec:
  podSelector: {matchLabels: {run: web}}
  ingress: [{from: [{podSelector: {matchLabels: {run: client}}}]}]
";
/// Runs its arguments in the process whose id it has written to `pid`.
const SCRIPT: &str = r#"before=$(stty -g)
sh -c 'echo $$ >pid; exec "$@"' sh "$@"
echo "exit $? $([ "$before" = "$(stty -g)" ] && echo restored)"
read -r line"#;

/// A tmux server with one command.
struct Terminal<'a> {
    test: &'a TestCluster,
    dir: tempfile::TempDir,
}

impl<'a> Terminal<'a> {
    fn open(test: &'a TestCluster, command: &Command) -> Result<Self> {
        let terminal = Self {
            test,
            dir: tempfile::tempdir()?,
        };
        let mut start = terminal.tmux(&[
            "new-session",
            "-d",
            "-x",
            "200",
            "-y",
            "50",
            "sh",
            "-c",
            SCRIPT,
            "sh",
        ]);
        read(start.arg(command.get_program()).args(command.get_args()))?;
        Ok(terminal)
    }

    fn tmux(&self, args: &[&str]) -> Command {
        let mut tmux = Command::new("tmux");
        tmux.current_dir(&self.dir)
            .args(["-f", "/dev/null", "-S"])
            .arg(self.dir.path().join("socket"))
            .args(args);
        tmux
    }

    /// Presses keys, and waits until the screen has all texts, with any spacing.
    fn expect(&self, keys: &[&str], texts: &[&str]) -> Result<()> {
        keys.iter()
            .try_for_each(|key| read(&mut self.tmux(&["send-keys", key])).map(drop))?;
        let mut screen = String::new();
        let seen = self.test.wait_until("the screen", || {
            screen = read(&mut self.tmux(&["capture-pane", "-p"])).unwrap();
            let words = screen.split_whitespace().collect::<Vec<_>>().join(" ");
            texts.iter().all(|text| words.contains(text))
        });
        seen.with_context(|| format!("expected {texts:?} in\n{screen}"))
    }

    fn expect_exit(&self, keys: &[&str], code: u8) -> Result<()> {
        self.expect(keys, &[&format!("exit {code} restored")])?;
        assert_eq!(
            read(&mut self.tmux(&["display", "-p", "#{alternate_on} #{cursor_flag}"]))?.trim(),
            "0 1"
        );
        Ok(())
    }
}

impl Drop for Terminal<'_> {
    fn drop(&mut self) {
        let _ = read(&mut self.tmux(&["kill-server"]));
    }
}

#[test]
fn top_steps_from_a_service_to_its_map_entries() -> Result<()> {
    let test = TestCluster::shared("e2e-terminal")?;
    test.apply(MANIFEST)?;
    let script = |work| format!("trap exit TERM; while :; do {work}; sleep 1; done & wait");
    run_script(&test, "web", "Always", &script("nc -l -p 8080 -e cat"))?;
    let sender = "while head -c 4096 /dev/zero; do sleep 0.2; done | nc web 80 >/dev/null";
    run_script(&test, "client", "Always", &script(sender))?;

    let top = Terminal::open(
        &test,
        &test
            .cluster
            .skep_net_command(&["top", "-n", "e2e-terminal"]),
    )?;
    top.expect(&[], &["Traffic by service"])?;
    top.expect(
        &["2"],
        &["Traffic by workload", "e2e-terminal/client", "KiB"],
    )?;
    // The unfiltered screen also has one row. The search reloads it, and Enter needs a loaded row.
    top.expect(
        &["1", "/", SERVICE, "Enter"],
        &[
            "Traffic by service",
            "with /e2e-terminal/web: row 1 of 1",
            "KiB",
        ],
    )?;
    top.expect(
        &["Enter"],
        &[
            "Map SVC of e2e-terminal/web",
            "key port 0050 80",
            "value active 01000000 1",
        ],
    )?;
    top.expect(&["c"], &["e2e-terminal/client e2e-terminal/web", ":8080"])?;
    top.expect(&["p"], &["Map POLICY", "run=client", "only-client"])?;
    top.expect(
        &["b"],
        &[
            "Map BACKENDS",
            "row 1 of 1",
            "value port 1f90 8080",
            "value flags 00 active",
        ],
    )?;

    let archive = top.dir.path().join("report.tar").display().to_string();
    test.cluster.skep_net(&["bugreport", "--file", &archive])?;
    test.cluster.kubectl(&[
        "patch",
        "service",
        "web",
        "-p",
        r#"{"spec":{"ports":[{"port":80,"targetPort":8081}]}}"#,
    ])?;
    top.expect(&[], &["row 1 of 1", "value port 1f91 8081"])?;
    top.expect(
        &["6", "/POLICY_STATE", "Enter"],
        &["Maps", "with /POLICY_STATE: row 1 of 1"],
    )?;
    top.expect(&["Enter"], &["value seed 00000000 hidden"])?;
    top.expect_exit(&["q"], 0)?;

    let mut browse = Command::new(skep_e2e::skep()?);
    let past = Terminal::open(
        &test,
        browse.args(["net", "--from", &archive, "map", "browse", SERVICE]),
    )?;
    past.expect(&[], &["key port 0050 80"])?;
    past.expect(&["Enter"], &["value port 1f90 8080"])?;
    read(
        Command::new("sh")
            .current_dir(&past.dir)
            .args(["-c", "kill $(cat pid)"]),
    )?;
    past.expect_exit(&[], 143)
}
