//! The DNS wire format (RFC 1035, EDNS: RFC 6891).

use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use hickory_proto::serialize::binary::{
    BinDecodable as _, BinDecoder, BinEncodable as _, BinEncoder,
};

/// The largest answer over UDP. It fits into a packet on any path (RFC 9715).
const PAYLOAD_MAX: u16 = 1_232;
/// The largest answer to a client without EDNS.
const PAYLOAD_MIN: u16 = 512;

/// The transport of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    /// Answers have a limited length.
    Udp,
    /// Answers can have any length.
    Tcp,
}

/// A client's query.
#[derive(Debug)]
pub(crate) struct Request {
    /// The question section.
    pub(crate) query: Query,
    metadata: Metadata,
    has_edns: bool,
    answer_len_max: u16,
}

/// The answer to a query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reply {
    /// `NoError` if the name exists.
    pub(crate) code: ResponseCode,
    /// Whether the zone has the name.
    pub(crate) authoritative: bool,
    /// The records that were asked for, with the aliases that lead to them.
    pub(crate) answers: Vec<Record>,
    /// The authority section. It holds the TTL of a negative answer.
    pub(crate) authorities: Vec<Record>,
    /// Addresses of names in `answers`.
    pub(crate) additionals: Vec<Record>,
    /// The name that upstream servers were asked for, after the search list and the zone's aliases.
    pub(crate) forwarded: Option<Name>,
}

impl Reply {
    /// A reply without records.
    pub(crate) fn empty(code: ResponseCode) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }
}

/// The result of decoding a message.
#[derive(Debug)]
pub(crate) enum Decoded {
    /// Answer a query.
    Request(Request),
    /// Send this answer: the message is malformed or unsupported.
    Refusal(Vec<u8>),
    /// Send nothing: the message is too short for an answer, or is an answer itself.
    Nothing,
}

/// Decodes a message from a client.
pub(crate) fn decode(bytes: &[u8], transport: Transport) -> Decoded {
    let Ok(Header { metadata, .. }) = Header::read(&mut BinDecoder::new(bytes)) else {
        return Decoded::Nothing;
    };
    // Answering a response could start an endless exchange with another server.
    if metadata.message_type != MessageType::Query {
        return Decoded::Nothing;
    }

    let refuse = |code, edns| {
        let mut message = response(&metadata, code);
        message.edns = edns;
        message.to_vec().map_or(Decoded::Nothing, Decoded::Refusal)
    };
    if metadata.op_code != OpCode::Query {
        return refuse(ResponseCode::NotImp, None);
    }
    let Ok(message) = Message::from_vec(bytes) else {
        return refuse(ResponseCode::FormErr, None);
    };
    // RFC 6891, 6.1.3: the response names the highest version that is supported.
    let edns_version = message.edns.as_ref().map_or(0, Edns::version);
    if edns_version != 0 {
        return refuse(ResponseCode::BADVERS, Some(own_edns()));
    }

    let payload = message.max_payload();
    let has_edns = message.edns.is_some();
    let queries = message.queries;
    // RFC 9619: a query has one question.
    let Ok([query]) = <[Query; 1]>::try_from(queries) else {
        return refuse(ResponseCode::FormErr, None);
    };
    // A zone transfer would list the Services of all namespaces.
    let is_transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
    if query.query_class() != DNSClass::IN || is_transfer {
        return refuse(ResponseCode::Refused, None);
    }

    let answer_len_max = match transport {
        Transport::Udp => payload.clamp(PAYLOAD_MIN, PAYLOAD_MAX),
        Transport::Tcp => u16::MAX,
    };
    Decoded::Request(Request {
        query,
        metadata,
        has_edns,
        answer_len_max,
    })
}

/// Encodes the answer to a request. An answer that is too long is truncated, and the client retries
/// over TCP. `None` if the records cannot be encoded.
pub(crate) fn encode(request: &Request, reply: Reply) -> Option<Vec<u8>> {
    let mut message = response(&request.metadata, reply.code);
    message.metadata.authoritative = reply.authoritative;
    message.queries = vec![request.query.clone()];
    message.answers = reply.answers;
    message.authorities = reply.authorities;
    message.additionals = reply.additionals;
    // RFC 6891, 7: only a client that has sent EDNS may get it.
    message.edns = request.has_edns.then(own_edns);

    let mut bytes = emit(&message, request.answer_len_max)?;
    if is_truncated(&bytes) && !message.additionals.is_empty() {
        // Clients can do without the additional records.
        message.additionals.clear();
        bytes = emit(&message, request.answer_len_max)?;
    }
    Some(bytes)
}

fn emit(message: &Message, len_max: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(usize::from(PAYLOAD_MIN));
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(len_max);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Whether the TC bit is set.
fn is_truncated(bytes: &[u8]) -> bool {
    bytes.get(2).is_some_and(|flags| flags & 0x02 != 0)
}

fn response(request: &Metadata, code: ResponseCode) -> Message {
    let mut message = Message::response(request.id, request.op_code);
    message.metadata = Metadata::response_from_request(request);
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message
}

fn own_edns() -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(PAYLOAD_MAX);
    edns
}

#[cfg(test)]
mod tests;
