//! Finds the line of an invitation in what a person has pasted from a chat, a mail or a terminal.

use crate::net::HostAddr;

/// The lengths of the hexadecimal parts of a line, each of which follows a `/`.
const PARTS: [usize; 4] = [64, 64, 64, 32];
/// What quoting and formatting add to a line, apart from white space.
const NOISE: &str = "\"'`<>()*\\“”‘’«»\u{200b}\u{feff}";
/// The most pieces into which the addresses of a line can be broken.
const MAX_PIECES: usize = 16;

/// The line, without quotes, breaks and the words around it. `None` if there is no whole one.
pub(super) fn find_line(text: &str) -> Option<String> {
    let is_noise = |c: char| c.is_whitespace() || NOISE.contains(c);
    let mut joined = String::new();
    // Where in `joined` something was left out.
    let mut gaps = vec![0];
    for word in text.split(is_noise).filter(|word| !word.is_empty()) {
        joined += word;
        gaps.push(joined.len());
    }
    let (start, end) = joined.match_indices('/').find_map(|(start, _)| {
        let end = start + hexadecimal_parts(&joined.as_bytes()[start..])?;
        let is_whole = gaps.contains(&end) || !joined[end..].starts_with(char::is_alphanumeric);
        is_whole.then_some((start, end))
    })?;
    // The addresses begin at one of the gaps before that. Prose glued to a host name is a host name
    // too, so only IP addresses are put together from more pieces than necessary.
    let gaps = gaps.iter().rev().filter(|gap| **gap < start).take(MAX_PIECES);
    let lists = gaps.filter_map(|gap| {
        let list = joined[*gap..start].rsplit('=').next()?;
        let addresses = list.split(',').map(|address| address.parse().ok());
        Some((list, addresses.collect::<Option<Vec<HostAddr>>>()?))
    });
    let lists: Vec<_> = lists.collect();
    let is_ip = |address: &HostAddr| matches!(address, HostAddr::Ip(_));
    let longest_of_ips = lists.iter().rfind(|(_, addresses)| addresses.iter().all(is_ip));
    let (addresses, _) = longest_of_ips.or(lists.first())?;
    Some(format!("{addresses}{}", &joined[start..end]))
}

/// The length of the parts, if the text begins with them.
fn hexadecimal_parts(text: &[u8]) -> Option<usize> {
    PARTS.iter().try_fold(0, |at, len| {
        let (slash, digits) = text.get(at..=at + len)?.split_first()?;
        (*slash == b'/' && digits.iter().all(u8::is_ascii_hexdigit)).then_some(at + len + 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(addresses: &str) -> String {
        PARTS.iter().fold(addresses.to_owned(), |line, len| line + "/" + &"1f".repeat(len / 2))
    }

    #[test]
    fn a_line_is_found_among_quotes_fences_and_prose() {
        for line in [line("10.0.0.5:7117,[fd00::5]:7117"), line("build.example:7117")] {
            for around in [
                "\"@\"",
                "\n\n'@'\r\n",
                "“@”.",
                "```sh\n@\n```",
                "here/now: `@`",
                "> @\n> for one machine",
                "INVITATION=@",
            ] {
                assert_eq!(find_line(&around.replace('@', &line)), Some(line.clone()), "{around}");
            }
        }
    }

    #[test]
    fn a_line_is_found_wherever_it_is_broken_and_not_if_it_is_cut() {
        let line = line("110.0.0.5:7117,[fd00::5]:7117");
        for at in 1..line.len() {
            for gap in ["\n", "\r\n> ", " \\\n  "] {
                let text = format!("try this\n{}{gap}{}\nfor a day", &line[..at], &line[at..]);
                assert_eq!(find_line(&text), Some(line.clone()), "{text}");
            }
            assert_eq!(find_line(&format!("{}\nfor a day", &line[..at])), None, "{at}");
        }
    }
}
