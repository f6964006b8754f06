//! Compares what glibc, musl and Go return to a program in a pod of the namespace `shop`. They
//! follow the search list and aliases in their own ways. Needs root.
//!
//! Go's resolver is asked only if `SKEP_GO` names the compiler.

use std::fs;
use std::path::Path;

use skep_guard::Netns;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::PORT;
use crate::interface::{Sockets, serve};
use crate::resolver::tests::Outside;

const SEARCH: [&str; 4] = [
    "shop.svc.cluster.local.",
    "svc.cluster.local.",
    "cluster.local.",
    "corp.example.",
];
/// The forms of a name, each with the end that it leaves to the search list.
const FORMS: [(&str, &str); 5] = [
    ("rooted", ""),
    ("full", "."),
    ("svc", ".cluster.local."),
    ("namespace", ".svc.cluster.local."),
    ("short", ".shop.svc.cluster.local."),
];
/// Names that involve the upstream server.
const OUTSIDE: &str = "
    out.shop.svc example.net. www.example.net. gone.example.net. none.example.net. example.com. \
                       empty.org.
    db.corp.example. db-0.web. intranet.";
/// Lookups whose result varies with any server. The C libraries return either of an address's
/// names, and Go's `LookupCNAME` returns either alias of a chain.
const VARYING: [[&str; 2]; 2] = [["10.42.0.5", "PTR"], ["out.shop.svc", "CNAME"]];

/// By name, form, client and record type. The type `IP` stands for the addresses of both families.
type Results = Table<4>;

#[test]
fn programs_get_other_results_than_with_coredns_only_as_listed() {
    let netns = Netns::create(&format!("skep-test-dns-{}-clients", std::process::id())).unwrap();
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    netns.enter(|| runtime().block_on(compare())).unwrap();
}

async fn compare() {
    let root = tempfile::tempdir().unwrap();
    let outside = Outside::start().await;
    let clients = build(root.path()).await;
    if let Some(binary) = std::env::var_os("SKEP_COREDNS") {
        let address = SocketAddr::from(([127, 0, 0, 1], PORT));
        let (mut coredns, version) = start(&binary, address, Some(outside.address)).await;
        write(
            "clients.txt",
            &version,
            &ask_all(root.path(), &clients).await,
        );
        coredns.kill().await.unwrap();
    }
    let resolver = resolver();
    resolver.set_upstreams(&[outside.address]);
    let sockets = Sockets::open("lo", [127, 0, 0, 1].into()).unwrap();
    let search = SEARCH.map(|domain| domain.parse().unwrap()).into();
    tokio::spawn(serve(
        Arc::new(sockets),
        Arc::new(resolver),
        search,
        Arc::default(),
        CancellationToken::new(),
    ));
    let expected = expected("clients.txt", include_str!("client-differences.txt"));
    assert_same(ask_all(root.path(), &clients).await, &expected);
}

/// Fills a root directory with a pod's resolver settings and the clients, and returns their names.
async fn build(root: &Path) -> Vec<&'static str> {
    let etc = root.join("etc");
    fs::create_dir(&etc).unwrap();
    let search = SEARCH.map(|domain| domain.trim_end_matches('.')).join(" ");
    fs::write(
        etc.join("resolv.conf"),
        format!("nameserver 127.0.0.1\nsearch {search}\noptions ndots:5\n"),
    )
    .unwrap();
    fs::write(etc.join("nsswitch.conf"), "hosts: dns\n").unwrap();
    let compilers = [
        ("glibc", Some("gcc".into()), "-static", "lookup.c"),
        ("musl", Some("musl-gcc".into()), "-static", "lookup.c"),
        ("go", std::env::var_os("SKEP_GO"), "build", "lookup.go"),
    ];
    let mut clients = Vec::new();
    for (client, compiler, argument, source) in compilers {
        let Some(compiler) = compiler else { continue };
        let mut command = Command::new(compiler);
        output(
            command
                .args([argument, "-o"])
                .arg(root.join(client))
                .arg(file(source))
                .env("CGO_ENABLED", "0"),
        )
        .await;
        clients.push(client);
    }
    clients
}

async fn ask_all(root: &Path, clients: &[&str]) -> Results {
    let lookups = lookups();
    let input = root.join("input");
    let mut results = Results::new();
    let line = |(text, [_, _, kind]): &(String, [&str; 3])| {
        format!(
            "{} {text}\n",
            kind.parse::<RecordType>().map_or(0, u16::from)
        )
    };
    fs::write(&input, lookups.iter().map(line).collect::<String>()).unwrap();
    for client in clients {
        let mut command = Command::new("chroot");
        let text = output(
            command
                .arg(root)
                .arg(format!("/{client}"))
                .stdin(fs::File::open(&input).unwrap()),
        )
        .await;
        assert_eq!(text.lines().count(), lookups.len());
        for ((_, [name, form, kind]), line) in lookups
            .iter()
            .zip(text.lines())
            .filter(|(_, line)| *line != "-")
        {
            results.insert(
                [name, form, client, kind].map(|key| (*key).to_owned()),
                result(line, kind),
            );
        }
    }
    results
}

/// Each text that a program passes, with its name, form and record type.
fn lookups() -> Vec<(String, [&'static str; 3])> {
    let mut all = Vec::new();
    for name in NAMES.split_whitespace().chain(OUTSIDE.split_whitespace()) {
        if name.parse::<IpAddr>().is_ok() {
            all.push((name.to_owned(), [name, "address", "PTR"]));
            continue;
        }
        let rooted = rooted(name);
        for (form, text) in FORMS
            .iter()
            .filter_map(|(form, end)| Some((*form, rooted.strip_suffix(end)?)))
        {
            all.extend(
                TYPES
                    .iter()
                    .chain(&["IP"])
                    .map(|kind| (text.to_owned(), [name, form, kind])),
            );
        }
    }
    all.retain(|(_, [name, _, kind])| !VARYING.contains(&[name, kind]));
    all
}

/// The sorted items of a client's line. Of a whole message, these are the records of the type.
fn result(line: &str, kind: &str) -> String {
    let mut items: Vec<String> = line.split(',').map(str::to_owned).collect();
    if let Some(bytes) = line.strip_prefix("= ") {
        let bytes: Vec<u8> = bytes.split(' ').map(|byte| byte.parse().unwrap()).collect();
        let answers = Message::from_vec(&bytes).unwrap().answers;
        items = answers
            .iter()
            .filter(|record| record.record_type().to_string() == kind)
            .map(data)
            .collect();
    }
    for item in &mut items {
        *item = item
            .to_lowercase()
            .trim_end_matches('.')
            .trim_end_matches(".cluster.local")
            .to_owned();
    }
    items.sort();
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(", ")
    }
}

async fn output(command: &mut Command) -> String {
    let output = command.output().await.unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}
