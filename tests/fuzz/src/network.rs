//! Messages of network protocols.

#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../node/bgp/src/message.rs"]
mod bgp;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../node/dns/src/message.rs"]
mod dns;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::BytesMut;
use futures::{SinkExt as _, StreamExt as _};
use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hyper_util::rt::TokioIo;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::codec::BgpCodec;
use skep_streaming::WebSocketOffer;
use skep_streaming::spdy::{self, Frame};
use tokio_util::codec::{Decoder as _, Encoder as _};

use crate::Settings;

pub fn spdy(input: &[u8]) {
    let mut decoder = spdy::Decoder::default();
    let mut bytes = BytesMut::from(input);
    while let Ok(Some(frame)) = decoder.decode(&mut bytes) {
        if let Frame::Data { .. }
        | Frame::Reset { .. }
        | Frame::Ping { .. }
        | Frame::GoAway { .. } = frame
        {
            let mut encoded = BytesMut::new();
            spdy::Encoder::default().encode(&frame, &mut encoded);
            assert_eq!(decoder.decode(&mut encoded), Ok(Some(frame)));
        }
    }
}

pub fn spdy_seeds() -> Vec<Vec<u8>> {
    let headers = vec![("streamtype".to_owned(), "stdin".to_owned())];
    let frames = [
        Frame::SynStream {
            stream: 1,
            headers: headers.clone(),
            fin: false,
        },
        Frame::SynReply {
            stream: 1,
            headers,
            fin: false,
        },
        Frame::Data {
            stream: 1,
            bytes: "data".into(),
            fin: true,
        },
        Frame::Ping { id: 1 },
        Frame::GoAway { last: 1, status: 0 },
    ];
    let mut encoder = spdy::Encoder::default();
    let mut bytes = BytesMut::new();
    frames
        .iter()
        .for_each(|frame| encoder.encode(frame, &mut bytes));
    // A reply whose header block is not compressed, so that mutations reach its parser.
    let block = b"\0\0\0\x01\0\0\0\x01a\0\0\0\x01b";
    let stored = [
        &b"\x80\x03\0\x02\0\0\0\x19\0\0\0\x01\x78\x01\0\x0e\0\xf1\xff"[..],
        block,
    ]
    .concat();
    vec![bytes.to_vec(), stored]
}

/// The input is all that a client sends: the request for the upgrade, then frames.
pub fn websocket(input: &[u8]) {
    let offered = std::cell::RefCell::new(None);
    let service = hyper::service::service_fn(|mut request: hyper::Request<_>| {
        let offer = WebSocketOffer::of(request.headers());
        let response = offer
            .as_ref()
            .map(|offer| offer.accept(offer.protocols().first().map(String::as_str)));
        offered.replace(offer.map(|offer| offer.open(hyper::upgrade::on(&mut request))));
        std::future::ready(
            response
                .map(|response| response.map(|()| String::new()))
                .ok_or("no upgrade"),
        )
    });
    let client = TokioIo::new(tokio::io::join(
        std::io::Cursor::new(input.to_vec()),
        tokio::io::sink(),
    ));
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(async {
            let mut server = hyper::server::conn::http1::Builder::new();
            let _ = server
                .half_close(true)
                .serve_connection(client, service)
                .with_upgrades()
                .await;
            let Some(opening) = offered.take() else {
                return;
            };
            let Ok(mut socket) = opening.await else {
                return;
            };
            while let Some(Ok(message)) = socket.next().await {
                assert!(message.len() <= input.len());
                let _ = socket.send(message).await;
            }
        });
}

pub fn websocket_seeds() -> Vec<Vec<u8>> {
    let head = b"GET / HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                 Sec-WebSocket-Version: 13\r\n\
                 Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
                 Sec-WebSocket-Protocol: v5.channel.k8s.io, b\r\n\r\n";
    // Binary, text in two fragments, ping and close, each with a mask of zeros.
    let frames = b"\x82\x82\0\0\0\0\0a\x01\x81\0\0\0\0a\x80\x81\0\0\0\0b\
                   \x89\x80\0\0\0\0\x88\x82\0\0\0\0\x03\xe8";
    vec![[&head[..], frames].concat()]
}

pub fn dns(input: &[u8]) {
    let answer = match dns::decode(input, dns::Transport::Udp) {
        dns::Decoded::Request(request) => {
            let record = Record::from_rdata(
                request.query.name().clone(),
                5,
                RData::A(Ipv4Addr::LOCALHOST.into()),
            );
            let answers = vec![record; input.len() % 100];
            dns::encode(
                &request,
                dns::Reply {
                    additionals: answers.clone(),
                    answers,
                    ..Default::default()
                },
            )
        }
        dns::Decoded::Refusal(answer) => Some(answer),
        dns::Decoded::Nothing => None,
    };
    let Some(answer) = answer else { return };
    assert_eq!(answer[..2], input[..2]);
    // An answer repeats the size that the client offered.
    let decoded = Message::from_vec(&answer).expect("the answer decodes");
    assert!(answer.len() <= usize::from(decoded.max_payload()));
}

pub fn dns_seeds() -> Vec<Vec<u8>> {
    let mut message = Message::query();
    let name = Name::from_ascii("web.default.svc.cluster.local.").unwrap();
    message
        .queries
        .push(Query::query(name.clone(), RecordType::A));
    let plain = message.to_vec().unwrap();
    message.answers.push(Record::from_rdata(
        name,
        5,
        RData::A(Ipv4Addr::LOCALHOST.into()),
    ));
    message.edns = Some(Edns::new());
    vec![plain, message.to_vec().unwrap()]
}

const HOPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

fn settings() -> Settings {
    Settings {
        peer: (HOPS[0], 179).into(),
        peer_asn: 64_512,
        local_asn: 64_512,
        router_id: Ipv4Addr::new(192, 0, 2, 1),
        next_hops: Vec::new(),
        hold_time_s: 9,
        restart_time_s: 120,
        communities: Vec::new(),
        password: Vec::new(),
    }
}

pub fn bgp(input: &[u8]) {
    let mut reader = bgp::Reader::default();
    let mut bytes = BytesMut::from(input);
    while let Ok(Some(message)) = reader.decode(&mut bytes) {
        if let BgpMessage::Open(open) = message
            && let Ok(agreed) = bgp::agree(&settings(), HOPS.to_vec(), &open)
        {
            let routes = HOPS.map(Into::into);
            for update in agreed
                .next_hops
                .iter()
                .flat_map(|hop| bgp::announce(&settings(), &agreed, *hop, &routes))
            {
                BgpCodec::default()
                    .encode(update, &mut BytesMut::new())
                    .expect("our updates encode");
            }
        }
    }
}

pub fn bgp_seeds() -> Vec<Vec<u8>> {
    let mut bytes = BytesMut::new();
    for message in [
        bgp::open(&settings(), &HOPS, true),
        BgpMessage::KeepAlive,
        bgp::end_of_rib(HOPS[1]),
    ] {
        BgpCodec::default().encode(message, &mut bytes).unwrap();
    }
    // A notification and a route refresh.
    let others = [&b"\0\x15\x03\x06\x02"[..], b"\0\x17\x05\0\x01\0\x01"]
        .map(|rest| [&[0xff; 16], rest].concat());
    others.into_iter().chain([bytes.to_vec()]).collect()
}
