//! Parses raft's messages from bytes that another process has sent.
//!
//! `raft` and `raft-engine` need `protobuf` 2. The advisory RUSTSEC-2024-0437 lists it for a stack overflow on nested groups, but 2.28
//! rejects a group inside a group without recursion, which a test here checks. Depth and announced lengths are bounded here, and the size
//! by the transport.

use bytes::Bytes;
use protobuf::{CodedInputStream, ProtobufResult};

/// The deepest nesting below a raft message: its snapshot, that one's metadata, and the peers in it.
const DEPTH_MAX: u32 = 3;

/// Parses all of `bytes`. The message shares their memory.
pub fn bounded<M: protobuf::Message>(bytes: &Bytes) -> ProtobufResult<M> {
    let mut input = CodedInputStream::from_carllerche_bytes(bytes);
    input.set_recursion_limit(DEPTH_MAX);
    // Without a limit the library believes lengths that go beyond the end: it allocates for them, or accepts half a message.
    input.push_limit(bytes.len() as u64)?;
    M::parse_from(&mut input)
}

#[cfg(test)]
mod tests {
    use protobuf::Message as _;
    use protobuf::descriptor::DescriptorProto;
    use raft::eraftpb::Message;

    use super::*;

    /// `content` inside the fields with these numbers, the outermost first.
    fn nested(fields: &[u8], content: &[u8]) -> Bytes {
        let wrap = |inner: Vec<u8>, field: &u8| {
            let mut outer = vec![(field << 3) | 2];
            prost::encode_length_delimiter(inner.len(), &mut outer).unwrap();
            [outer, inner].concat()
        };
        fields.iter().rev().fold(content.to_vec(), wrap).into()
    }

    #[test]
    fn the_deepest_message_of_raft_is_parsed_and_no_deeper_one() {
        let mut message = Message::default();
        message.mut_snapshot().mut_metadata().mut_conf_state().voters = vec![1, 2, 3];
        assert_eq!(bounded::<Message>(&message.write_to_bytes().unwrap().into()).unwrap(), message);
        // Field 3 of this type has the same type.
        assert!(bounded::<DescriptorProto>(&nested(&[3; 3], &[])).is_ok());
        assert!(bounded::<DescriptorProto>(&nested(&[3; 4], &[])).is_err());
    }

    #[test]
    fn a_million_nested_groups_are_refused_at_every_depth() {
        // Each pair starts a group in the unknown field 100.
        let groups = [0xa3, 0x06].repeat(1_000_000);
        for fields in [&[][..], &[7], &[9], &[9, 2], &[9, 2, 1]] {
            assert!(bounded::<Message>(&nested(fields, &groups)).is_err(), "{fields:?}");
        }
    }

    #[test]
    fn an_entry_that_is_cut_off_is_refused() {
        let with_term_and_index = nested(&[7], &[0x10, 1, 0x18, 1]);
        assert!(bounded::<Message>(&with_term_and_index).is_ok());
        assert!(bounded::<Message>(&with_term_and_index.slice(..4)).is_err());
    }
}
