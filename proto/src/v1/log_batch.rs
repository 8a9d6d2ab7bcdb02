//! [`LogBatch`], the one message whose code is not generated. Its wire format is as `worker.proto` defines it.
//!
//! Each line of output adds three numbers to a batch, and every node that handles the batch decodes and encodes them
//! several times. Generated code does that byte by byte through `Buf` and `BufMut`. Almost all of the numbers fit into
//! one byte, so this code copies whole runs of them at once.

use prost::{
    DecodeError, Message,
    bytes::{Buf, BufMut, Bytes},
    encoding::{self, DecodeContext, WireType},
};

use crate::v1::AttemptRef;

const ATTEMPT: u32 = 1;
const FIRST_SEQUENCE: u32 = 2;
const LENS: u32 = 3;
const KINDS: u32 = 4;
const DATA: u32 = 5;
const TIMES: u32 = 6;

/// A column of numbers is encoded and decoded in runs of this many.
const RUN_LEN: usize = 64;
const MAX_VARINT_LEN: usize = 10;

/// Consecutive log entries of one attempt, stored column by column. Entry `i` has the sequence number
/// `first_sequence + i` and the kind `kinds[i]`, and its content is the next `lens[i]` bytes of `data`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LogBatch {
    pub attempt: Option<AttemptRef>,
    /// The sequence number of the first entry. Sequence numbers start at 1.
    pub first_sequence: u64,
    /// The length of each entry, in bytes.
    pub lens: Vec<u32>,
    /// The kind of each entry: 1 for stdout, 2 for stderr, and 3 for a gap, which stands for lost lines.
    pub kinds: Vec<u32>,
    /// The concatenated content of all entries.
    pub data: Bytes,
    /// Timestamps from the agent's wall clock. The first is absolute, and each later one is a delta to its predecessor.
    pub times_ms: Vec<i64>,
}

impl Message for LogBatch {
    fn encode_raw(&self, out: &mut impl BufMut) {
        if let Some(attempt) = &self.attempt {
            encoding::message::encode(ATTEMPT, attempt, out);
        }
        if self.first_sequence != 0 {
            encoding::uint64::encode(FIRST_SEQUENCE, &self.first_sequence, out);
        }

        write_column(LENS, &self.lens, out);
        write_column(KINDS, &self.kinds, out);
        write_column(TIMES, &self.times_ms, out);

        // Write the data last. If the buffer had to grow after it, the data would be copied again.
        if !self.data.is_empty() {
            encoding::bytes::encode(DATA, &self.data, out);
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        input: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            ATTEMPT => encoding::message::merge(wire_type, self.attempt.get_or_insert_default(), input, context),
            FIRST_SEQUENCE => encoding::uint64::merge(wire_type, &mut self.first_sequence, input, context),
            LENS => read_column(wire_type, &mut self.lens, input, context),
            KINDS => read_column(wire_type, &mut self.kinds, input, context),
            DATA => encoding::bytes::merge(wire_type, &mut self.data, input, context),
            TIMES => read_column(wire_type, &mut self.times_ms, input, context),
            _ => encoding::skip_field(wire_type, tag, input, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let attempt = self.attempt.as_ref().map_or(0, |attempt| encoding::message::encoded_len(ATTEMPT, attempt));
        let first = match self.first_sequence {
            0 => 0,
            first => encoding::uint64::encoded_len(FIRST_SEQUENCE, &first),
        };
        let columns = field_len(LENS, column_len(&self.lens))
            + field_len(KINDS, column_len(&self.kinds))
            + field_len(TIMES, column_len(&self.times_ms));
        attempt + first + columns + field_len(DATA, self.data.len())
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Converts a column's values to and from varint values.
trait Number: Copy {
    fn to_wire(self) -> u64;
    fn from_wire(wire: u64) -> Self;
}

/// Encoded as `uint32`.
impl Number for u32 {
    #[inline]
    fn to_wire(self) -> u64 {
        self.into()
    }

    #[inline]
    fn from_wire(wire: u64) -> Self {
        wire as Self
    }
}

/// Encoded as `sint64` (ZigZag).
impl Number for i64 {
    #[inline]
    fn to_wire(self) -> u64 {
        ((self << 1) ^ (self >> 63)).cast_unsigned()
    }

    #[inline]
    fn from_wire(wire: u64) -> Self {
        (wire >> 1).cast_signed() ^ -(wire & 1).cast_signed()
    }
}

/// Whether every number encodes to one byte. There is no early exit, so that the compiler can vectorize the loop.
fn are_small<N: Number>(run: &[N]) -> bool {
    run.iter().fold(0, |all, number| all | number.to_wire()) < 0x80
}

/// The encoded length of a column's numbers.
fn column_len<N: Number>(column: &[N]) -> usize {
    let one_by_one = |run: &[N]| run.iter().map(|number| encoding::encoded_len_varint(number.to_wire())).sum();
    column.chunks(RUN_LEN).map(|run| if are_small(run) { run.len() } else { one_by_one(run) }).sum()
}

/// The encoded length of a length-delimited field with `content` bytes. An empty field is omitted.
#[inline]
fn field_len(tag: u32, content: usize) -> usize {
    if content == 0 { 0 } else { encoding::key_len(tag) + encoding::encoded_len_varint(content as u64) + content }
}

fn write_column<N: Number>(tag: u32, column: &[N], out: &mut impl BufMut) {
    if column.is_empty() {
        return;
    }

    encoding::encode_key(tag, WireType::LengthDelimited, out);
    encoding::encode_varint(column_len(column) as u64, out);

    let mut bytes = [0; RUN_LEN * MAX_VARINT_LEN];
    for run in column.chunks(RUN_LEN) {
        let len = write_run(run, &mut bytes);
        out.put_slice(&bytes[..len]);
    }
}

/// Encodes a run as varints, and returns the encoded length.
fn write_run<N: Number>(run: &[N], bytes: &mut [u8; RUN_LEN * MAX_VARINT_LEN]) -> usize {
    if are_small(run) {
        bytes.iter_mut().zip(run).for_each(|(byte, number)| *byte = number.to_wire() as u8);
        return run.len();
    }

    let mut len = 0;
    for number in run {
        let mut rest = number.to_wire();
        while rest >= 0x80 {
            bytes[len] = rest as u8 | 0x80;
            len += 1;
            rest >>= 7;
        }
        bytes[len] = rest as u8;
        len += 1;
    }
    len
}

/// Decodes a repeated varint field, and appends its numbers to `column`.
fn read_column<N: Number>(
    wire_type: WireType,
    column: &mut Vec<N>,
    input: &mut impl Buf,
    context: DecodeContext,
) -> Result<(), DecodeError> {
    if wire_type != WireType::LengthDelimited {
        // Protobuf also allows the unpacked encoding, with a separate field for each number.
        let mut wire = 0;
        encoding::uint64::merge(wire_type, &mut wire, input, context)?;
        column.push(N::from_wire(wire));
        return Ok(());
    }

    let mut packed = Bytes::new();
    encoding::bytes::merge(wire_type, &mut packed, input, context)?;
    let mut rest = &packed[..];
    column.reserve(rest.len());

    while !rest.is_empty() {
        let (run, after) = rest.split_at(rest.len().min(RUN_LEN));
        // If no byte has the continuation bit, each byte is a whole varint.
        if run.is_ascii() {
            column.extend(run.iter().map(|byte| N::from_wire(u64::from(*byte))));
            rest = after;
        }
        // Otherwise decode one number at a time. The last may extend beyond the run.
        while rest.len() > after.len() {
            column.push(N::from_wire(encoding::decode_varint(&mut rest)?));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// The code that prost generates for the message.
    #[derive(Clone, PartialEq, Message)]
    struct Generated {
        #[prost(message, optional, tag = "1")]
        attempt: Option<AttemptRef>,
        #[prost(uint64, tag = "2")]
        first_sequence: u64,
        #[prost(uint32, repeated, tag = "3")]
        lens: Vec<u32>,
        #[prost(uint32, repeated, tag = "4")]
        kinds: Vec<u32>,
        #[prost(bytes = "bytes", tag = "5")]
        data: Bytes,
        #[prost(sint64, repeated, tag = "6")]
        times_ms: Vec<i64>,
    }

    impl From<Generated> for LogBatch {
        fn from(Generated { attempt, first_sequence, lens, kinds, data, times_ms }: Generated) -> Self {
            Self { attempt, first_sequence, lens, kinds, data, times_ms }
        }
    }

    /// Long runs of small numbers, with numbers of any size among them.
    fn column<N: Number + std::fmt::Debug>() -> impl Strategy<Value = Vec<N>> {
        let any_size = (any::<u64>(), 0..64).prop_map(|(bits, shift)| bits >> shift);
        vec(prop_oneof![60 => 0..0x80_u64, 1 => any_size].prop_map(N::from_wire), 0..300)
    }

    fn generated() -> impl Strategy<Value = Generated> {
        let attempt =
            proptest::option::of(any::<u32>().prop_map(|attempt| AttemptRef { attempt, ..Default::default() }));
        (attempt, 0..3_u64, column(), column(), vec(any::<u8>(), 0..200), column()).prop_map(
            |(attempt, first_sequence, lens, kinds, data, times_ms)| Generated {
                attempt,
                first_sequence,
                lens,
                kinds,
                data: data.into(),
                times_ms,
            },
        )
    }

    proptest! {
        #[test]
        fn generated_code_reads_what_this_writes(generated in generated()) {
            let batch = LogBatch::from(generated.clone());
            let bytes = batch.encode_to_vec();
            prop_assert_eq!((bytes.len(), batch.encoded_len()), (generated.encoded_len(), generated.encoded_len()));
            prop_assert_eq!(Generated::decode(&bytes[..]).unwrap(), generated);
        }

        #[test]
        fn this_reads_and_refuses_what_generated_code_does(
            generated in generated(),
            changes in vec(any::<(prop::sample::Index, u8)>(), 0..3),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut bytes = generated.encode_to_vec();
            prop_assume!(!bytes.is_empty());
            changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = byte);
            let expected = Generated::decode(&bytes[..]).ok().map(LogBatch::from);
            // A buffer may consist of several pieces.
            let (first, second) = bytes.split_at(cut.index(bytes.len()));
            prop_assert_eq!(LogBatch::decode(Buf::chain(first, second)).ok(), expected);
        }
    }

    #[test]
    fn numbers_may_come_one_by_one() {
        let mut bytes = Vec::new();
        encoding::uint32::encode_repeated(LENS, &[1, 300], &mut bytes);
        encoding::uint32::encode_packed(LENS, &[2], &mut bytes);
        encoding::sint64::encode_repeated(TIMES, &[-5], &mut bytes);
        let batch = LogBatch::decode(&bytes[..]).unwrap();
        assert_eq!((batch.lens, batch.times_ms), (vec![1, 300, 2], vec![-5]));
    }

    #[test]
    fn the_fields_are_those_of_the_proto_file() {
        use prost_types::field_descriptor_proto::Type;
        let set = prost_types::FileDescriptorSet::decode(crate::DESCRIPTOR_SET).unwrap();
        let mut messages = set.file.iter().flat_map(|file| &file.message_type);
        let fields = &messages.find(|message| message.name() == "LogBatch").unwrap().field;
        let fields: Vec<_> = fields.iter().map(|field| (field.number().cast_unsigned(), field.r#type())).collect();
        let expected = [
            (ATTEMPT, Type::Message),
            (FIRST_SEQUENCE, Type::Uint64),
            (LENS, Type::Uint32),
            (KINDS, Type::Uint32),
            (DATA, Type::Bytes),
            (TIMES, Type::Sint64),
        ];
        assert_eq!(fields, expected);
    }
}
