//! The placeholders of `evalmesh map`, as GNU parallel has them.

/// Replaces the placeholders in a text. What the input contains is never replaced in turn.
pub(super) fn fill(text: &str, input: &str) -> String {
    let (mut filled, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        if let Some((name, expand)) = PLACEHOLDERS.iter().find(|(name, _)| rest.starts_with(name)) {
            filled += expand(input);
            rest = &rest[name.len()..];
        } else {
            filled.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    filled
}

pub(super) fn has_placeholder(text: &str) -> bool {
    PLACEHOLDERS.iter().any(|(name, _)| text.contains(name))
}

type Expand = fn(&str) -> &str;

const PLACEHOLDERS: [(&str, Expand); 5] = [
    ("{}", |input| input),
    ("{.}", without_extension),
    ("{/}", file_name),
    ("{/.}", |input| without_extension(file_name(input))),
    ("{//}", directory),
];

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn directory(path: &str) -> &str {
    match path.rfind('/') {
        None => ".",
        Some(at) => &path[..at.max(1)],
    }
}

fn without_extension(path: &str) -> &str {
    path.rfind('.').filter(|at| !path[*at..].contains('/')).map_or(path, |at| &path[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_those_of_gnu_parallel() {
        let all = |input| fill("{} {.} {/} {/.} {//} {x}", input);
        assert_eq!(all("a.b/c.tar.gz"), "a.b/c.tar.gz a.b/c.tar c.tar.gz c.tar a.b {x}");
        assert_eq!(all("a.b/c"), "a.b/c a.b/c c c a.b {x}");
        assert_eq!(all("/é"), "/é /é é é / {x}");
        assert_eq!(all("{}"), "{} {} {} {} . {x}");
    }
}
