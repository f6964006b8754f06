use hickory_proto::op::{Message, OpCode};
use hickory_proto::rr::rdata::{A, MX, SOA, SRV, TXT};
use serde_json::json;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::*;
use crate::Change;

/// A DNS server for `example.com`, which has an IPv4 address, for `example.net`, which has many
/// types and two aliases, and for a few hosts in `corp.example`. It counts the queries.
pub(super) struct Outside {
    pub(super) address: SocketAddr,
    asked: Arc<AtomicUsize>,
}

impl Outside {
    pub(super) async fn start() -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let asked = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&asked);
        tokio::spawn(async move {
            let mut buffer = vec![0; 4_096];
            loop {
                let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                let answer = answer(&Message::from_vec(&buffer[..len]).unwrap());
                socket
                    .send_to(&answer.to_vec().unwrap(), from)
                    .await
                    .unwrap();
            }
        });
        Self { address, asked }
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }
}

fn answer(question: &Message) -> Message {
    let query = question.queries[0].clone();
    let mut answer = Message::response(question.id, OpCode::Query);
    let mut name = query.name().to_string().to_lowercase();
    let aliases = [
        ("www.example.net.", "example.net."),
        ("gone.example.net.", "none.example.net."),
    ];
    if let Some((_, target)) = aliases.into_iter().find(|(alias, _)| *alias == name) {
        answer.add_answer(Record::from_rdata(
            query.name().clone(),
            60,
            RData::CNAME(CNAME(target.parse().unwrap())),
        ));
        name = if query.query_type() == RecordType::CNAME {
            "example.net."
        } else {
            target
        }
        .to_owned();
    }
    let soa = SOA::new(Name::root(), Name::root(), 1, 60, 60, 60, 60);
    match (name.as_str(), query.query_type()) {
        ("example.com.", RecordType::A) => {
            let data = RData::A(A::new(192, 0, 2, 80));
            answer.add_answer(Record::from_rdata(query.name().clone(), 60, data));
        }
        ("example.net.", kind) => {
            let name: Name = name.parse().unwrap();
            let all = [
                RData::A(A::new(192, 0, 2, 82)),
                RData::AAAA("2001:db8::82".parse().unwrap()),
                RData::MX(MX::new(10, name.clone())),
                RData::SRV(SRV::new(0, 1, 443, name.clone())),
                RData::TXT(TXT::try_from("text".to_owned()).unwrap()),
            ];
            let asked = all.into_iter().filter(|data| data.record_type() == kind);
            answer.add_answers(asked.map(|data| Record::from_rdata(name.clone(), 60, data)));
        }
        (
            "db.corp.example." | "db-0.web.corp.example." | "intranet.corp.example." | "empty.org.",
            RecordType::A,
        ) => {
            answer.add_answer(Record::from_rdata(
                query.name().clone(),
                60,
                RData::A(A::new(192, 0, 2, 81)),
            ));
        }
        (
            "db.corp.example."
            | "db-0.web.corp.example."
            | "intranet.corp.example."
            | "empty.org."
            | "empty.org.corp.example.",
            _,
        ) => {
            answer.add_authority(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
        }
        // As some servers do, though the name exists.
        ("example.com.", RecordType::AAAA) => {
            answer.metadata.response_code = ResponseCode::ServFail;
        }
        _ => {
            answer.metadata.response_code = ResponseCode::NXDomain;
            answer.add_authority(Record::from_rdata(Name::root(), 60, RData::SOA(soa)));
        }
    }
    answer.metadata.recursion_available = true;
    answer.add_query(query);
    answer
}

fn resolver(servers: &[SocketAddr], stubs: Vec<Stub>) -> Resolver {
    let mut zone = Zone::new("cluster.local.".parse().unwrap(), Vec::new());
    for (name, spec) in [
        ("web", json!({"clusterIP": "10.96.0.7"})),
        (
            "out",
            json!({"type": "ExternalName", "externalName": "example.com"}),
        ),
        (
            "alias",
            json!({"type": "ExternalName", "externalName": "web.shop.svc.cluster.local"}),
        ),
        (
            "circle",
            json!({"type": "ExternalName", "externalName": "circle.shop.svc.cluster.local"}),
        ),
    ] {
        let service = json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
        zone.apply(Change::service(&skep_codec::from_value(service).unwrap()));
    }
    zone.apply(Change::complete());
    let resolver = Resolver::new(Arc::new(RwLock::new(zone)), stubs);
    resolver.set_upstreams(servers);
    resolver
}

/// The answer for a pod of the namespace `shop`: the code, and the data of all records.
async fn ask(resolver: &Resolver, name: &str, kind: RecordType) -> String {
    let domains = [
        "shop.svc.cluster.local.",
        "svc.cluster.local.",
        "cluster.local.",
        "corp.example.",
    ];
    let search = domains.map(|domain| domain.parse().unwrap());
    let query = Query::query(name.parse().unwrap(), kind);
    let reply = match resolver.answer(&query, &search) {
        Some(reply) => reply,
        None => resolver.resolve(&query, &search).await,
    };
    let data: Vec<String> = reply
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect();
    format!("{:?} {}", reply.code, data.join(" "))
}

#[tokio::test]
async fn the_first_question_of_a_search_gets_the_last_answer() {
    let outside = Outside::start().await;
    let resolver = resolver(&[outside.address], Vec::new());
    let searched = "example.com.shop.svc.cluster.local.";
    assert_eq!(
        ask(&resolver, searched, RecordType::A).await,
        "NoError example.com. 192.0.2.80"
    );
    assert_eq!(outside.asked(), 2, "corp.example, and the name itself");
    assert_eq!(
        ask(&resolver, searched, RecordType::A).await,
        "NoError example.com. 192.0.2.80"
    );
    assert_eq!(outside.asked(), 2, "both answers are in the cache");
    // Other pods' names, with a part of the domain or the whole.
    for name in ["web.shop", "web.shop.svc", "web.shop.svc.cluster.local"] {
        let searched = format!("{name}.shop.svc.cluster.local.");
        let found = "NoError web.shop.svc.cluster.local. 10.96.0.7";
        assert_eq!(
            ask(&resolver, &searched, RecordType::A).await,
            found,
            "{name}"
        );
    }
    assert_eq!(
        ask(&resolver, "no.ne.shop.svc.cluster.local.", RecordType::A).await,
        "NXDomain "
    );
    assert_eq!(
        ask(&resolver, "no.ne.svc.cluster.local.", RecordType::A).await,
        "NXDomain "
    );
    assert_eq!(
        outside.asked(),
        4,
        "only the first question of a search leads outside"
    );
    assert_eq!(
        ask(
            &resolver,
            "web.shop.shop.svc.cluster.local.",
            RecordType::SRV
        )
        .await,
        "NXDomain "
    );
}

#[tokio::test]
async fn the_client_searches_by_itself_past_a_name_without_addresses() {
    let outside = Outside::start().await;
    let resolver = resolver(&[outside.address], Vec::new());
    // The first that exist: `empty.org.corp.example`, and the namespace `shop.svc.cluster.local`.
    for name in ["empty.org", "shop.svc", "shop"] {
        for kind in [RecordType::A, RecordType::AAAA] {
            assert_eq!(
                ask(&resolver, &format!("{name}.shop.svc.cluster.local."), kind).await,
                "NXDomain ",
                "{name}"
            );
        }
    }
}

#[tokio::test]
async fn no_other_host_stands_in_for_a_missing_service_or_endpoint() {
    let outside = Outside::start().await;
    let resolver = resolver(&[outside.address], Vec::new());
    for name in ["db", "db-0.web"] {
        assert_eq!(
            ask(
                &resolver,
                &format!("{name}.shop.svc.cluster.local."),
                RecordType::A
            )
            .await,
            "NXDomain "
        );
    }
    assert_eq!(outside.asked(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_search_is_left_to_the_client() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = resolver(&[silent.local_addr().unwrap()], Vec::new());
    let began = Instant::now();
    assert_eq!(
        ask(
            &resolver,
            "example.com.shop.svc.cluster.local.",
            RecordType::A
        )
        .await,
        "NXDomain "
    );
    assert_eq!(began.elapsed(), SEARCH_TIMEOUT);
}

#[tokio::test]
async fn a_failure_for_ipv6_does_not_hide_the_ipv4_address() {
    let outside = Outside::start().await;
    let resolver = resolver(&[outside.address], Vec::new());
    assert_eq!(
        ask(&resolver, "example.com.", RecordType::AAAA).await,
        "NoError "
    );
    assert_eq!(
        ask(
            &resolver,
            "example.com.shop.svc.cluster.local.",
            RecordType::AAAA
        )
        .await,
        "NoError "
    );
}

#[tokio::test]
async fn aliases_are_followed_in_and_out_of_the_cluster() {
    let outside = Outside::start().await;
    let resolver = resolver(&[outside.address], Vec::new());
    let ask = async |name: &str| {
        ask(
            &resolver,
            &format!("{name}.shop.svc.cluster.local."),
            RecordType::A,
        )
        .await
    };
    assert_eq!(ask("out").await, "NoError example.com. 192.0.2.80");
    assert_eq!(
        ask("alias").await,
        "NoError web.shop.svc.cluster.local. 10.96.0.7"
    );
    assert_eq!(ask("circle").await, "ServFail ");
}

#[tokio::test]
async fn stub_domains_have_their_own_servers() {
    let outside = Outside::start().await;
    let stub = Stub {
        domain: "com.".parse().unwrap(),
        servers: vec![outside.address],
    };
    let resolver = resolver(&[], vec![stub]);
    assert_eq!(
        ask(&resolver, "example.com.", RecordType::A).await,
        "NoError 192.0.2.80"
    );
    assert_eq!(
        ask(&resolver, "example.org.", RecordType::A).await,
        "NXDomain ",
        "there is no server for it"
    );
    assert_eq!(outside.asked(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_delays_only_its_own_names() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = resolver(&[silent.local_addr().unwrap()], Vec::new());
    let began = Instant::now();
    assert_eq!(
        ask(&resolver, "web.shop.svc.cluster.local.", RecordType::A).await,
        "NoError 10.96.0.7"
    );
    assert_eq!(
        ask(
            &resolver,
            "web.shop.shop.svc.cluster.local.",
            RecordType::AAAA
        )
        .await,
        "NoError "
    );
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert_eq!(
        ask(&resolver, "example.com.", RecordType::A).await,
        "ServFail "
    );
    // Later queries time out quickly. A client may continue with its search list.
    let began = Instant::now();
    assert_eq!(
        ask(
            &resolver,
            "example.com.shop.svc.cluster.local.",
            RecordType::A
        )
        .await,
        "NXDomain "
    );
    assert!(began.elapsed() < Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn a_timeout_in_one_namespace_does_not_shorten_that_of_another() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let node = resolver(&[], Vec::new());
    let [a, b] = ["a", "b"].map(|namespace| node.for_namespace(namespace));
    assert_eq!(ask(&a, "a.test.", RecordType::A).await, "NXDomain ");
    node.set_upstreams(&[silent.local_addr().unwrap()]);
    for (resolver, name, is_short) in [
        (&a, "a.test.", false),
        (&a, "b.test.", true),
        (&b, "c.test.", false),
    ] {
        let began = Instant::now();
        assert_eq!(ask(resolver, name, RecordType::A).await, "ServFail ");
        assert_eq!(began.elapsed() < Duration::from_secs(1), is_short, "{name}");
    }
}
