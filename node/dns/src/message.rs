//! The DNS wire format (RFC 1035, EDNS: RFC 6891).

use std::cell::RefCell;
use std::collections::HashMap;

use hickory_proto::ProtoError;
use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode, emit_message_parts,
};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder, BinEncodable, BinEncoder};

/// Bytes of a DNS answer over UDP, if the client offers room for more. This is all that a datagram
/// holds. A longer answer is truncated.
#[doc(alias = "limit")]
const PAYLOAD_MAX: u16 = 65_507;
/// The largest answer to a client without EDNS.
const PAYLOAD_MIN: u16 = 512;
/// The offset of the question's name, behind the header.
const QUESTION_OFFSET: u16 = 12;
/// The bits that mark a pointer to an earlier name. The others are its offset.
const POINTER: u16 = 0xc000;
/// The bytes of an SRV record's data before the target: priority, weight and port.
const SRV_HEAD_LEN: usize = 6;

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
    /// The room for UDP answers that the client offers with EDNS.
    payload: Option<u16>,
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
    let payload = message.edns.as_ref().map(Edns::max_payload);
    // RFC 6891, 6.1.3: the response names the highest version that is supported.
    let edns_version = message.edns.as_ref().map_or(0, Edns::version);
    if edns_version != 0 {
        return refuse(ResponseCode::BADVERS, payload.map(edns));
    }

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
        // Fragments cross only the pod's own interface, and HAProxy never retries over TCP.
        Transport::Udp => payload.unwrap_or(0).clamp(PAYLOAD_MIN, PAYLOAD_MAX),
        Transport::Tcp => u16::MAX,
    };
    Decoded::Request(Request {
        query,
        metadata,
        payload,
        answer_len_max,
    })
}

/// Encodes the answer to a request. As with CoreDNS, an answer that is too long has the records
/// that fit and the TC bit, even if only additional ones are missing. `None` if the records cannot
/// be encoded.
pub(crate) fn encode(request: &Request, reply: Reply) -> Option<Vec<u8>> {
    let mut metadata = response(&request.metadata, reply.code).metadata;
    metadata.authoritative = reply.authoritative;
    // RFC 6891, 7: only a client that has sent EDNS may get it.
    let edns = request.payload.map(edns);

    let names = Names {
        question: request.query.name(),
        others: RefCell::default(),
    };
    let answers = names.compress(&reply.answers);
    let authorities = names.compress(&reply.authorities);
    let additionals = names.compress(&reply.additionals);

    let mut bytes = Vec::with_capacity(usize::from(PAYLOAD_MIN));
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(request.answer_len_max);
    emit_message_parts(
        &metadata,
        &mut std::iter::once(&request.query),
        &mut answers.iter(),
        &mut authorities.iter(),
        &mut additionals.iter(),
        edns.as_ref(),
        None,
        &mut encoder,
    )
    .ok()?;
    Some(bytes)
}

/// The names in an answer to which later records can point (RFC 1035, 4.1.4).
///
/// hickory compresses only the first 120 names of a message, so that half as many addresses would
/// fit into a large answer.
struct Names<'a> {
    question: &'a Name,
    /// The offsets of the records' owners and of SRV targets.
    others: RefCell<HashMap<&'a Name, u16>>,
}

/// A record whose owner is written as a pointer, if the message has that name already.
struct Compressed<'a, 'n> {
    record: &'a Record,
    names: &'n Names<'a>,
}

impl<'a> Names<'a> {
    fn compress<'n>(&'n self, records: &'a [Record]) -> Vec<Compressed<'a, 'n>> {
        let compressed = |record| Compressed {
            record,
            names: self,
        };
        records.iter().map(compressed).collect()
    }

    fn offset(&self, name: &Name) -> Option<u16> {
        if name == self.question {
            return Some(QUESTION_OFFSET);
        }
        self.others.borrow().get(name).copied()
    }

    /// Remembers a name, unless a pointer cannot reach its offset.
    fn insert(&self, name: &'a Name, offset: usize) {
        if let Ok(offset) = u16::try_from(offset)
            && offset & POINTER == 0
        {
            self.others.borrow_mut().entry(name).or_insert(offset);
        }
    }
}

impl BinEncodable for Compressed<'_, '_> {
    fn emit(&self, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        let Self { record, names } = *self;
        let start = encoder.offset();
        let known = names.offset(&record.name);
        match known {
            Some(offset) => encoder.emit_u16(POINTER | offset)?,
            None => record.name.emit(encoder)?,
        }
        record.record_type().emit(encoder)?;
        record.dns_class.emit(encoder)?;
        encoder.emit_u32(record.ttl)?;

        let place = encoder.place::<u16>()?;
        let data_start = encoder.offset();
        record.data.emit(encoder)?;
        let len = u16::try_from(encoder.len_since_place(&place)).unwrap_or(u16::MAX);
        place.replace(encoder, len)?;

        // Only now, because a record that does not fit is taken back.
        if known.is_none() {
            names.insert(&record.name, start);
        }
        if let RData::SRV(service) = &record.data {
            names.insert(&service.target, data_start + SRV_HEAD_LEN);
        }
        Ok(())
    }
}

fn response(request: &Metadata, code: ResponseCode) -> Message {
    let mut message = Message::response(request.id, request.op_code);
    message.metadata = Metadata::response_from_request(request);
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message
}

/// The EDNS record of an answer. It repeats the client's size, as CoreDNS does.
fn edns(payload: u16) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(payload);
    edns
}

#[cfg(test)]
mod tests;
