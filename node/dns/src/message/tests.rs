use hickory_proto::rr::rdata::A;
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

fn addresses(count: u8) -> Reply {
    let name: Name = "db.shop.svc.cluster.local.".parse().unwrap();
    let record = |last| Record::from_rdata(name.clone(), 5, RData::A(A::new(10, 42, 0, last)));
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

    // A hundred addresses fit into a packet only with EDNS, and more only into TCP.
    for (payload, transport, count, is_whole) in [
        (None, Transport::Udp, 60, false),
        (Some(4_096), Transport::Udp, 60, true),
        (Some(4_096), Transport::Udp, 200, false),
        (None, Transport::Tcp, 200, true),
    ] {
        let question = question("db.shop.svc.cluster.local.", RecordType::A, payload);
        let answer = answer(&question, transport, addresses(count));
        assert_eq!(
            (
                answer.truncation,
                answer.answers.len() == usize::from(count)
            ),
            (!is_whole, is_whole)
        );
        assert_eq!(answer.edns.is_some(), payload.is_some());
    }
}

#[test]
fn additional_records_are_left_out_before_others() {
    let mut reply = addresses(20);
    reply.additionals = addresses(100).answers;
    let answer = answer(&question("a.", RecordType::A, None), Transport::Udp, reply);
    assert_eq!(
        (
            answer.truncation,
            answer.answers.len(),
            answer.additionals.len()
        ),
        (false, 20, 0)
    );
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
