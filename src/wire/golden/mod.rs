//! Golden bytes: the tests that hold the encodings of released versions.
//!
//! The files in `tests/fixtures/golden/wire` have one line for each message: a name, and the bytes
//! as hexadecimal digits. Invariant: a line is never changed or removed.

mod samples;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

pub(crate) use self::samples::samples;
#[cfg(feature = "node")]
pub(crate) use self::samples::samples_without;
use super::{decode, decode_extended, encode, encode_extension, errors};
use crate::id::{Digest, EpochId};
use crate::identity::{Identity, Signature, Signer};
use crate::membership::{Members, Role};
use crate::message::{
    Announcement, Batch, EpochStart, Extension, Frame, LogItem, Manifest, Membership, Message,
    chain_start,
};
use crate::proof::{Head, OBSERVED, SignedHead, Tree, leaf_hash};

/// The line of a golden file for these bytes.
pub(crate) fn line(name: &str, bytes: &[u8]) -> String {
    let mut line = format!("{name} ");
    for byte in bytes {
        write!(line, "{byte:02x}").unwrap();
    }
    line
}

/// Fails unless `found` are exactly the lines of these golden files.
pub(crate) fn check(files: &[&str], found: impl IntoIterator<Item = String>) {
    let golden: BTreeSet<_> = files.iter().flat_map(|file| lines_of(file)).collect();
    let found: BTreeSet<_> = found.into_iter().collect();
    let list = |one: &BTreeSet<String>, other| {
        one.difference(other).map(String::as_str).collect::<Vec<_>>().join("\n")
    };
    assert!(
        golden == found,
        "the bytes differ from {files:?} in tests/fixtures/golden/wire; \
         see docs/internals/protocol.md\n\
         == released, and no longer produced:\n{}\n== without golden bytes:\n{}\n== end",
        list(&golden, &found),
        list(&found, &golden)
    );
}

/// The lines of a golden file.
fn lines_of(file: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/golden/wire").join(file);
    std::fs::read_to_string(path).expect(file).lines().map(str::to_owned).collect()
}

#[test]
fn every_message_has_the_bytes_of_protocol_9() {
    let lines = samples::<Message>("Message").into_iter().map(|(name, message)| {
        let frame = encode(&message).expect(&name);
        assert_eq!(decode(&frame), Ok(errors::replacement(&message).unwrap_or(message)), "{name}");
        line(&name, &frame)
    });
    check(&["messages-9.txt"], lines);
}

#[test]
fn every_extension_has_golden_bytes() {
    let lines = samples::<Extension>("Extension").into_iter().map(|(name, extension)| {
        let frame = encode_extension(&extension).expect(&name);
        assert_eq!(decode_extended(&frame), Ok(Frame::Extension(extension)), "{name}");
        line(&name, &frame)
    });
    check(&["extensions.txt"], lines);
}

/// Signatures are deterministic, so these lines also hold the bytes that are signed and hashed.
#[test]
fn signatures_and_digests_are_those_of_protocol_9() {
    let (me, epoch) = (Identity::from_seed([1; 32]), EpochId::from_bytes([2; 16]));
    let (node, guest) = (me.node(), Identity::from_seed([3; 32]).node());
    let mut tree = Tree::default();
    (0..3).for_each(|record| tree.push(leaf_hash(OBSERVED, &[record])));
    let head = SignedHead::sign(&me, epoch, &tree, 3).unwrap();
    let items = vec![LogItem::Fact { question: [4; 8], answer: [5; 8] }, LogItem::Skip(2)];
    let batch = Batch { first: 0, items, head: Head { node, epoch, length: 3, root: head.root } };
    let announcement = Announcement::sign(&me, &chain_start(node, epoch), batch);
    let manifest = Manifest {
        node,
        lineage: vec![EpochStart { epoch, start: 0 }],
        segments: vec![(1, Digest::from_bytes([6; 32]))],
        end: 3,
        chain: announcement.chain,
        signature: Signature::from_bytes([0; 64]),
    };
    let mut members = Members::new(node);
    let grants = [Some(Role::Member), Some(Role::Reader), None];
    let grants = grants.map(|role| members.sign(&me, guest, role));
    members.merge(node, [grants[0]]);
    let frame = |name, message| line(name, &encode(&message).unwrap());
    let lines = [
        line("head", &postcard::to_vec(&(head, tree.path(1, 3))).unwrap()),
        frame("announcement", Message::Announce(announcement.into())),
        frame("manifest", Message::Manifest(manifest.sign(&me).into())),
        frame("grants", Message::Membership(Membership::Grants(grants.into()))),
        line("members", &members.digest().to_le_bytes()),
    ];
    check(&["signed-9.txt"], lines);
}
