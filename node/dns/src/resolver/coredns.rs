//! Compares the answers for every record type at every form of name with those of CoreDNS.
//!
//! `answers.txt` and `clients.txt` have CoreDNS's answers for `objects.json`. With the binary in
//! `SKEP_COREDNS`, the tests record them anew; `./x compare dns` does that.

mod clients;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::IpAddr;
use std::process::Stdio;
use std::time::Duration;

use hickory_proto::op::Message;
use serde_json::{Value, json};
use skep_codec::from_value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};

use super::*;
use crate::Change;

const DOMAIN: &str = "cluster.local.";
const TYPES: [&str; 11] = [
    "A", "AAAA", "SRV", "CNAME", "PTR", "TXT", "MX", "NS", "SOA", "HTTPS", "ANY",
];
/// Names below the domain, and addresses for reverse lookups.
const NAMES: &str = "
    @ none dns dns-version ns.dns svc pod shop.svc none.svc none.shop.svc web.none.svc
    web.shop.svc WEB.Shop.svc dual.shop.svc _http._tcp.web.shop.svc _dns._udp.web.shop.svc \
                     _dns._tcp.web.shop.svc
    http.tcp.web.shop.svc _._tcp.web.shop.svc _http._.web.shop.svc _._tcp.dual.shop.svc \
                     _tcp.web.shop.svc
    _sctp.web.shop.svc 10-42-0-1.web.shop.svc web-0.web.shop.svc 10-42-0-2.web.shop.svc \
                     10-96-0-7.web.shop.svc
    db.shop.svc db-0.db.shop.svc db-1.db.shop.svc 10-42-0-7.db.shop.svc fd00-42--7.db.shop.svc
    _sql._tcp.db.shop.svc _peer._sctp.db.shop.svc _none._tcp.db.shop.svc _sql._tcp.db-0.db.shop.svc
    unnamed.shop.svc 10-42-0-9.unnamed.shop.svc portless.shop.svc _a._tcp.portless.shop.svc empty.shop.svc
    named.shop.svc alias.shop.svc db-0.alias.shop.svc _sql._tcp.alias.shop.svc dangling.shop.svc address.shop.svc
    shop.pod none.pod 10-42-9-9.shop.pod fd00-42--9.shop.pod a.10-42-9-9.shop.pod a.b.c.10-42-9-9.shop.pod
    10-42-9-9.none.pod web.shop.pod
    10.96.0.7 fd00:96::8 10.42.0.1 10.42.0.5 10.42.0.6 10.42.0.9 fd00:42::7 192.0.2.7";

/// Answers by question. A question has `N` parts, such as a name and a record type.
type Table<const N: usize> = BTreeMap<[String; N], String>;

#[tokio::test]
async fn answers_differ_from_those_of_coredns_only_as_listed() {
    if let Some(binary) = std::env::var_os("SKEP_COREDNS") {
        tokio::time::timeout(Duration::from_secs(60), record(&binary))
            .await
            .unwrap();
    }
    let mut expected = expected("answers.txt", include_str!("coredns/differences.txt"));
    // For SOA and TXT, CoreDNS does not check whether a name exists.
    for name in NAMES.split_whitespace() {
        if expected[&[name, "A"].map(str::to_owned)] == "NXDomain" {
            expected.extend(
                ["SOA", "TXT"].map(|kind| ([name, kind].map(str::to_owned), "NXDomain".to_owned())),
            );
        }
    }
    let resolver = resolver();
    let mut answers = Table::new();
    for (question, query) in questions() {
        let reply = resolver.resolve(&query, &[]).await;
        answers.insert(
            question,
            describe(reply.code, &reply.answers, &reply.additionals),
        );
    }
    assert_same(answers, &expected);
}

fn resolver() -> Resolver {
    let mut zone = Zone::new(DOMAIN.parse().unwrap(), vec![[127, 0, 0, 1].into()]);
    objects("Service")
        .into_iter()
        .for_each(|object| zone.apply(Change::service(&from_value(object).unwrap())));
    objects("EndpointSlice")
        .into_iter()
        .for_each(|object| zone.apply(Change::slice(&from_value(object).unwrap())));
    zone.apply(Change::complete());
    Resolver::new(Arc::new(RwLock::new(zone)), Vec::new())
}

fn objects(kind: &str) -> Vec<Value> {
    let mut all: Vec<Value> = serde_json::from_str(include_str!("coredns/objects.json")).unwrap();
    all.retain(|object| object["kind"] == kind);
    all.iter_mut()
        .for_each(|object| object["metadata"]["namespace"] = json!("shop"));
    all
}

fn questions() -> impl Iterator<Item = ([String; 2], Query)> {
    NAMES.split_whitespace().flat_map(|text| {
        let name = text
            .parse::<IpAddr>()
            .map_or_else(|_| Name::from_ascii(rooted(text)).unwrap(), Name::from);
        TYPES.map(|kind| {
            (
                [text, kind].map(str::to_owned),
                Query::query(name.clone(), kind.parse().unwrap()),
            )
        })
    })
}

/// The absolute form of a name, as in a zone file.
fn rooted(name: &str) -> String {
    if name.ends_with('.') {
        name.to_owned()
    } else {
        format!("{name}.{DOMAIN}").replace("@.", "")
    }
}

/// The code, then the TTL and data of the answers and of the additional records, each sorted.
fn describe(code: ResponseCode, answers: &[Record], additionals: &[Record]) -> String {
    let section = |records: &[Record]| {
        let mut texts: Vec<String> = records
            .iter()
            .map(|record| format!("{} {}", record.ttl, data(record)))
            .collect();
        texts.sort();
        texts
            .join(", ")
            .to_lowercase()
            .replace(&format!(".{DOMAIN}"), "")
    };
    format!("{code:?} {} + {}", section(answers), section(additionals))
        .trim_end_matches([' ', '+'])
        .to_owned()
}

/// A record's data, without the serial number and timers of a SOA.
fn data(record: &Record) -> String {
    match &record.data {
        RData::SOA(soa) => format!("{} {} {}", soa.mname, soa.rname, soa.minimum),
        data => data.to_string(),
    }
}

fn file(name: &str) -> String {
    format!("{}/src/resolver/coredns/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn write<const N: usize>(name: &str, version: &str, table: &Table<N>) {
    std::fs::write(
        file(name),
        format!(
            "# Written by `./x compare dns` with {version}.\n{}",
            encode(table)
        ),
    )
    .unwrap();
}

/// The answers in a file, except for the differences.
fn expected<const N: usize>(name: &str, differences: &str) -> Table<N> {
    let mut expected = decode(&std::fs::read_to_string(file(name)).unwrap());
    for (question, answer) in decode(differences) {
        let recorded = expected.insert(question.clone(), answer.clone());
        assert!(
            recorded.is_some_and(|recorded| recorded != answer),
            "{question:?} does not differ"
        );
    }
    expected
}

fn assert_same<const N: usize>(mut answers: Table<N>, expected: &Table<N>) {
    answers.retain(|question, answer| expected.get(question) != Some(answer));
    assert!(
        answers.is_empty(),
        "unexpected answers:\n{}",
        encode(&answers)
    );
}

/// Lines of a question's parts and the answer. Questions for one name with the same answer share a
/// line: `NAME TYPE,TYPE ANSWER`.
fn encode<const N: usize>(table: &Table<N>) -> String {
    let mut rows: Vec<([String; N], &String)> = table
        .iter()
        .map(|(question, answer)| (question.clone(), answer))
        .collect();
    for part in (1..N).rev() {
        let mut merged = BTreeMap::<_, Vec<String>>::new();
        for (mut question, answer) in rows {
            let value = std::mem::take(&mut question[part]);
            merged.entry((question, answer)).or_default().push(value);
        }
        let join = |((mut question, answer), values): (([String; N], _), Vec<String>)| {
            question[part] = values.join(",");
            (question, answer)
        };
        rows = merged.into_iter().map(join).collect();
    }
    rows.iter()
        .map(|(question, answer)| format!("{} {answer}\n", question.join(" ")))
        .collect()
}

fn decode<const N: usize>(text: &str) -> Table<N> {
    let mut table = Table::new();
    for line in text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let words: Vec<&str> = line.splitn(N + 1, ' ').collect();
        let mut questions = vec![Vec::new()];
        for values in &words[..N] {
            let longer = |known: &Vec<String>| {
                values
                    .split(',')
                    .map(|value| [known.clone(), vec![value.to_owned()]].concat())
                    .collect::<Vec<_>>()
            };
            questions = questions.iter().flat_map(longer).collect();
        }
        table.extend(
            questions
                .into_iter()
                .map(|question| (question.try_into().unwrap(), words[N].to_owned())),
        );
    }
    table
}

/// Starts CoreDNS, and also returns its version. With an upstream server, it forwards other names
/// as in kubeadm's Corefile.
async fn start(
    binary: &OsStr,
    address: SocketAddr,
    upstream: Option<SocketAddr>,
) -> (Child, String) {
    let api = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let reverse = "in-addr.arpa ip6.arpa";
    let endpoint = api.local_addr().unwrap();
    let forwarding = upstream.map(|server| {
        (
            format!("fallthrough {reverse}"),
            format!("forward . {server}"),
        )
    });
    let (fallthrough, forward) = forwarding.unwrap_or_default();
    let plugin = format!(
        "kubernetes {DOMAIN} {reverse} {{\nendpoint http://{endpoint}\npods insecure\n{fallthrough}\n}}"
    );
    let config = format!(
        ".:{} {{\nbind {}\n{plugin}\n{forward}\n}}\n",
        address.port(),
        address.ip()
    );
    tokio::spawn(serve_api(api));
    let mut command = Command::new(binary);
    command
        .args(["-conf", "stdin"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let mut coredns = command.spawn().unwrap();
    coredns
        .stdin
        .take()
        .unwrap()
        .write_all(config.as_bytes())
        .await
        .unwrap();
    // CoreDNS prints its version once it has listed all objects, and listens.
    let mut lines = BufReader::new(coredns.stdout.as_mut().unwrap()).lines();
    let mut version = String::new();
    while !version.starts_with("CoreDNS-") {
        version = lines.next_line().await.unwrap().unwrap();
    }
    (coredns, version)
}

async fn record(binary: &OsStr) {
    let [address] = skep_guard::free_ports()
        .unwrap()
        .map(|port| ([127, 0, 0, 1], port).into());
    let (_coredns, version) = start(binary, address, None).await;
    let mut table = Table::new();
    for (question, query) in questions() {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let mut message = Message::query();
        let bytes = message.add_query(query).to_vec().unwrap();
        stream
            .write_all(
                &[
                    &u16::try_from(bytes.len()).unwrap().to_be_bytes()[..],
                    &bytes,
                ]
                .concat(),
            )
            .await
            .unwrap();
        let mut bytes = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut bytes).await.unwrap();
        let answer = Message::from_vec(&bytes).unwrap();
        table.insert(
            question,
            describe(answer.response_code, &answer.answers, &answer.additionals),
        );
    }
    write("answers.txt", &version, &table);
}

/// The part of the API that CoreDNS reads. Watches stay open and silent.
async fn serve_api(listener: TcpListener) {
    let mut watches = Vec::new();
    loop {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
        let list = |items| json!({"metadata": {"resourceVersion": "1"}, "items": items});
        let body = match head
            .split([' ', '?'])
            .nth(1)
            .and_then(|path| path.rsplit('/').next())
        {
            _ if head.contains("watch=true") => {
                watches.push(stream);
                continue;
            }
            Some("services") => list(objects("Service")),
            Some("endpointslices") => list(objects("EndpointSlice")),
            Some("namespaces") => list(vec![json!({"metadata": {"name": "shop"}})]),
            Some("version") => json!({"major": "1", "minor": "37"}),
            _ => json!({}),
        };
        let answer = format!("HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{body}");
        stream.write_all(answer.as_bytes()).await.unwrap();
    }
}
