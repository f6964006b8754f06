//! Compares the answers for every record type at every form of name with those of CoreDNS.
//!
//! `answers.txt` has CoreDNS's answers for `objects.json`. With the binary in `SKEP_COREDNS`, the
//! test records them anew; `./x compare dns` does that.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::IpAddr;
use std::process::Stdio;
use std::time::Duration;

use hickory_proto::op::Message;
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use super::*;
use crate::Change;

const ANSWERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/resolver/coredns/answers.txt");
const DOMAIN: &str = "cluster.local.";
const TYPES: [&str; 11] = ["A", "AAAA", "SRV", "CNAME", "PTR", "TXT", "MX", "NS", "SOA", "HTTPS", "ANY"];
/// Names below the domain, and addresses for reverse lookups.
const NAMES: &str = "
    @ none dns dns-version ns.dns svc pod shop.svc none.svc none.shop.svc web.none.svc
    web.shop.svc WEB.Shop.svc dual.shop.svc _http._tcp.web.shop.svc _dns._udp.web.shop.svc _dns._tcp.web.shop.svc
    http.tcp.web.shop.svc _._tcp.web.shop.svc _http._.web.shop.svc _._tcp.dual.shop.svc _tcp.web.shop.svc
    _sctp.web.shop.svc 10-42-0-1.web.shop.svc web-0.web.shop.svc 10-42-0-2.web.shop.svc 10-96-0-7.web.shop.svc
    db.shop.svc db-0.db.shop.svc db-1.db.shop.svc 10-42-0-7.db.shop.svc fd00-42--7.db.shop.svc
    _sql._tcp.db.shop.svc _peer._sctp.db.shop.svc _none._tcp.db.shop.svc _sql._tcp.db-0.db.shop.svc
    unnamed.shop.svc 10-42-0-9.unnamed.shop.svc portless.shop.svc _a._tcp.portless.shop.svc empty.shop.svc
    named.shop.svc alias.shop.svc db-0.alias.shop.svc _sql._tcp.alias.shop.svc dangling.shop.svc address.shop.svc
    shop.pod none.pod 10-42-9-9.shop.pod fd00-42--9.shop.pod a.10-42-9-9.shop.pod a.b.c.10-42-9-9.shop.pod
    10-42-9-9.none.pod web.shop.pod
    10.96.0.7 fd00:96::8 10.42.0.1 10.42.0.5 10.42.0.6 10.42.0.9 fd00:42::7 192.0.2.7";

/// Answers by name and record type.
type Table = BTreeMap<(String, String), String>;

#[tokio::test]
async fn answers_differ_from_those_of_coredns_only_as_listed() {
    if let Some(binary) = std::env::var_os("SKEP_COREDNS") {
        let recorded = tokio::time::timeout(Duration::from_secs(60), record(&binary)).await.unwrap();
        std::fs::write(ANSWERS, recorded).unwrap();
    }
    let mut expected = decode(&std::fs::read_to_string(ANSWERS).unwrap());
    for (question, answer) in decode(include_str!("coredns/differences.txt")) {
        assert_ne!(expected.insert(question.clone(), answer.clone()), Some(answer), "{question:?} does not differ");
    }
    // For SOA and TXT, CoreDNS does not check whether a name exists.
    for name in NAMES.split_whitespace() {
        if expected[&(name.to_owned(), "A".to_owned())] == "NXDomain" {
            expected.extend(["SOA", "TXT"].map(|kind| ((name.to_owned(), kind.to_owned()), "NXDomain".to_owned())));
        }
    }
    let mut zone = Zone::new(DOMAIN.parse().unwrap(), vec![[127, 0, 0, 1].into()]);
    objects("Service").into_iter().for_each(|object| zone.apply(Change::service(&from_value(object).unwrap())));
    objects("EndpointSlice").into_iter().for_each(|object| zone.apply(Change::slice(&from_value(object).unwrap())));
    zone.apply(Change::complete());
    let (resolver, mut wrong) = (Resolver::new(Arc::new(RwLock::new(zone)), Vec::new()), Table::new());
    for (question, query) in questions() {
        let reply = resolver.resolve(&query, &[]).await;
        let answer = describe(reply.code, &reply.answers, &reply.additionals);
        if answer != expected[&question] {
            wrong.insert(question, answer);
        }
    }
    assert!(wrong.is_empty(), "unexpected answers:\n{}", encode(&wrong));
}

fn objects(kind: &str) -> Vec<Value> {
    let mut all: Vec<Value> = serde_json::from_str(include_str!("coredns/objects.json")).unwrap();
    all.retain(|object| object["kind"] == kind);
    all.iter_mut().for_each(|object| object["metadata"]["namespace"] = json!("shop"));
    all
}

fn questions() -> impl Iterator<Item = ((String, String), Query)> {
    NAMES.split_whitespace().flat_map(|text| {
        let below = format!("{text}.{DOMAIN}");
        let named = |_| Name::from_ascii(below.trim_start_matches("@.")).unwrap();
        let name = text.parse::<IpAddr>().map_or_else(named, Name::from);
        TYPES.map(|kind| ((text.to_owned(), kind.to_owned()), Query::query(name.clone(), kind.parse().unwrap())))
    })
}

/// The code, then the TTL and data of the answers and of the additional records, each sorted.
fn describe(code: ResponseCode, answers: &[Record], additionals: &[Record]) -> String {
    let section = |records: &[Record]| {
        let data = |record: &Record| match &record.data {
            RData::SOA(soa) => format!("{} {} {} {}", record.ttl, soa.mname, soa.rname, soa.minimum),
            data => format!("{} {data}", record.ttl),
        };
        let mut texts: Vec<String> = records.iter().map(data).collect();
        texts.sort();
        texts.join(", ").to_lowercase().replace(&format!(".{DOMAIN}"), "")
    };
    format!("{code:?} {} + {}", section(answers), section(additionals)).trim_end_matches([' ', '+']).to_owned()
}

/// One line for each name and answer: `NAME TYPE,TYPE ANSWER`.
fn encode(table: &Table) -> String {
    let mut kinds = BTreeMap::<_, Vec<&str>>::new();
    table.iter().for_each(|((name, kind), answer)| kinds.entry((name, answer)).or_default().push(kind));
    kinds.iter().map(|((name, answer), kinds)| format!("{name} {} {answer}\n", kinds.join(","))).collect()
}

fn decode(text: &str) -> Table {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rows = lines.map(|line| <[&str; 3]>::try_from(line.splitn(3, ' ').collect::<Vec<_>>()).unwrap());
    rows.flat_map(|[name, kinds, answer]| kinds.split(',').map(move |kind| ((name.into(), kind.into()), answer.into())))
        .collect()
}

async fn record(binary: &OsStr) -> String {
    let api = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let plugin = format!("endpoint http://{}\npods insecure", api.local_addr().unwrap());
    let zones = format!("{DOMAIN} in-addr.arpa ip6.arpa");
    let config = format!(".:{} {{\nbind 127.0.0.1\nkubernetes {zones} {{\n{plugin}\n}}\n}}\n", address.port());
    tokio::spawn(serve_api(api));
    let mut command = Command::new(binary);
    command.args(["-conf", "stdin"]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut coredns = command.spawn().unwrap();
    coredns.stdin.take().unwrap().write_all(config.as_bytes()).await.unwrap();
    // CoreDNS prints its version once it has listed all objects, and listens.
    let (mut lines, mut version) = (BufReader::new(coredns.stdout.take().unwrap()).lines(), String::new());
    while !version.starts_with("CoreDNS-") {
        version = lines.next_line().await.unwrap().unwrap();
    }
    let mut table = Table::new();
    for (question, query) in questions() {
        let (mut stream, mut message) = (TcpStream::connect(address).await.unwrap(), Message::query());
        let bytes = message.add_query(query).to_vec().unwrap();
        stream.write_all(&[&u16::try_from(bytes.len()).unwrap().to_be_bytes()[..], &bytes].concat()).await.unwrap();
        let mut bytes = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut bytes).await.unwrap();
        let answer = Message::from_vec(&bytes).unwrap();
        table.insert(question, describe(answer.response_code, &answer.answers, &answer.additionals));
    }
    format!("# Written by `./x compare dns` with {version}.\n{}", encode(&table))
}

/// The part of the API that CoreDNS reads. Watches stay open and silent.
async fn serve_api(listener: TcpListener) {
    let mut watches = Vec::new();
    loop {
        let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
        let list = |items| json!({"metadata": {"resourceVersion": "1"}, "items": items});
        let body = match head.split([' ', '?']).nth(1).and_then(|path| path.rsplit('/').next()) {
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
