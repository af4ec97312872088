//! The tokens of invitations with a label.
//!
//! A node of version 0.1.0 must not get in with one, since it would go on using the answers of all
//! members. So the guest presents a hash of such a token, which that version does not know to do.

use crate::id::Token;

/// What such a token begins with. The rest is random.
const MARK: [u8; 4] = [0x1a, 0xbe, 0x11, 0xed];

/// Makes one of a random token.
pub(crate) fn marked(token: Token) -> Token {
    let mut bytes = *token.as_bytes();
    bytes[..MARK.len()].copy_from_slice(&MARK);
    Token::from_bytes(bytes)
}

pub(crate) fn is_marked(token: Token) -> bool {
    token.as_bytes().starts_with(&MARK)
}

/// What a guest presents for the token of any invitation.
pub(crate) fn presented(token: Token) -> Token {
    if !is_marked(token) {
        return token;
    }
    let hash = blake3::derive_key("evalmesh 2026-12-29 labelled token v1", token.as_bytes());
    Token::from_bytes(*hash.first_chunk().expect("32 bytes"))
}
