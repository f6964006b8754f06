use hickory_proto::rr::rdata::{A, SRV};
use hickory_proto::rr::{Name, RData};
use proptest::prelude::*;

use super::*;

fn question(name: &str, kind: RecordType, payload: Option<u16>) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name.parse().unwrap(), kind));
    message.edns = payload.map(|payload| {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        edns
    });
    message
}

fn addresses(count: u32) -> Reply {
    let name: Name = "db.shop.svc.cluster.local.".parse().unwrap();
    let record = |number: u32| Record::from_rdata(name.clone(), 5, RData::A(A(number.into())));
    Reply {
        authoritative: true,
        answers: (0..count).map(record).collect(),
        ..Reply::default()
    }
}

fn answer(question: &Message, transport: Transport, reply: Reply) -> Message {
    let Decoded::Request(request) = decode(&question.to_vec().unwrap(), transport) else {
        panic!("it is a question")
    };
    let bytes = encode(&request, reply).unwrap();
    assert!(
        transport == Transport::Tcp
            || bytes.len() <= usize::from(question.max_payload().min(PAYLOAD_MAX))
    );
    Message::from_vec(&bytes).unwrap()
}

#[test]
fn an_answer_repeats_the_question_and_fits_the_client() {
    let plain = question("Db.Shop.svc.cluster.local.", RecordType::A, None);
    let short = answer(&plain, Transport::Udp, addresses(2));
    assert_eq!(
        (
            short.id,
            short.answers.len(),
            short.truncation,
            short.edns.is_none()
        ),
        (plain.id, 2, false, true)
    );
    assert!(short.authoritative && short.recursion_desired && short.recursion_available);
    assert!(
        short.queries[0].name().eq_case(plain.queries[0].name()),
        "clients compare the case of letters"
    );
}

/// The header and the question take 43 bytes, EDNS 11, and each address 16.
#[test]
fn an_answer_has_as_many_addresses_as_fit_the_offered_size() {
    for (payload, transport, count, fitting) in [
        (None, Transport::Udp, 60, 29),
        (Some(100), Transport::Udp, 60, 28),
        (Some(1_232), Transport::Udp, 100, 73),
        (Some(4_096), Transport::Udp, 200, 200),
        (Some(8_192), Transport::Udp, 1_000, 508),
        (Some(u16::MAX), Transport::Udp, 5_000, 4_090),
        (None, Transport::Tcp, 4_000, 4_000),
    ] {
        let question = question("db.shop.svc.cluster.local.", RecordType::A, payload);
        let answer = answer(&question, transport, addresses(count));
        assert_eq!(answer.answers, addresses(fitting).answers, "{payload:?}");
        assert_eq!(answer.truncation, fitting < count);
        assert_eq!(answer.edns.is_some(), payload.is_some());
    }
}

#[test]
fn the_addresses_of_targets_fill_the_rest_of_an_answer() {
    let service = "_pg._tcp.db.shop.svc.cluster.local.";
    let mut reply = Reply::default();
    for number in 0..400_u32 {
        let target = format!("db-{number:03}.db.shop.svc.cluster.local.");
        let target: Name = target.parse().unwrap();
        let data = RData::SRV(SRV::new(0, 1, 5432, target.clone()));
        let address = RData::A(A(number.into()));
        (reply.answers).push(Record::from_rdata(service.parse().unwrap(), 5, data));
        (reply.additionals).push(Record::from_rdata(target, 5, address));
    }

    // An SRV record takes 52 bytes. Pointers reach only the first 16 KiB.
    for (payload, answers, additionals) in [(4_096, 77, 1), (22_000, 400, 71), (40_000, 400, 400)] {
        let question = question(service, RecordType::SRV, Some(payload));
        let answer = answer(&question, Transport::Udp, reply.clone());
        assert_eq!(answer.answers, reply.answers[..answers]);
        assert_eq!(answer.additionals, reply.additionals[..additionals]);
        assert_eq!(answer.truncation, additionals < 400);
    }
}

#[test]
fn unsupported_queries_get_an_error_code() {
    let code = |message: &Message| match decode(&message.to_vec().unwrap(), Transport::Udp) {
        Decoded::Refusal(bytes) => u16::from(Message::from_vec(&bytes).unwrap().response_code),
        _ => panic!("it is refused"),
    };
    assert_eq!(
        code(&question("a.", RecordType::AXFR, None)),
        u16::from(ResponseCode::Refused)
    );
    let mut odd = question("a.", RecordType::A, None);
    odd.metadata.op_code = OpCode::Update;
    assert_eq!(code(&odd), u16::from(ResponseCode::NotImp));
    let mut odd = question("a.", RecordType::A, Some(1_232));
    odd.edns.as_mut().unwrap().set_version(1);
    assert_eq!(code(&odd), u16::from(ResponseCode::BADVERS));
    let mut odd = question("a.", RecordType::A, None);
    odd.queries.clear();
    assert_eq!(code(&odd), u16::from(ResponseCode::FormErr));
    let answered = question("a.", RecordType::A, None).into_response();
    assert!(
        matches!(
            decode(&answered.to_vec().unwrap(), Transport::Udp),
            Decoded::Nothing
        ),
        "answers get none"
    );
}

proptest! {
    /// For any input, an answer has the query's id, and nothing panics.
    #[test]
    fn malformed_messages_do_no_harm(
        flips in proptest::collection::vec((0..64_usize, any::<u8>()), 0..12),
        cut in 0..80_usize,
        noise in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let mut bytes = question("db.shop.svc.cluster.local.", RecordType::A, Some(1_232)).to_vec().unwrap();
        for (place, value) in flips {
            if let Some(byte) = bytes.get_mut(place) {
                *byte = value;
            }
        }
        bytes.truncate(cut);
        bytes.extend(noise);
        let answer = match decode(&bytes, Transport::Udp) {
            Decoded::Request(request) => encode(&request, addresses(40)),
            Decoded::Refusal(answer) => Some(answer),
            Decoded::Nothing => None,
        };
        if let Some(answer) = answer {
            prop_assert_eq!(&answer[..2], &bytes[..2]);
            prop_assert!(answer.len() <= usize::from(PAYLOAD_MAX));
        }
    }

    #[test]
    fn noise_does_no_harm(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
        let _decoded = decode(&bytes, Transport::Tcp);
    }
}
