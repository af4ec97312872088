//! The one place that knows what a secret looks like.

mod escapes;
mod leaks;

use std::ops::Range;

use self::escapes::occurrences;
pub(crate) use self::leaks::Joined;
use self::leaks::Known;

use crate::compact::SortCompact;

/// Removes secrets and personal details from text.
///
/// The default knows values after names such as `password` and `api_key`, the values of this
/// process's variables with such names, well-known forms of API keys, private keys, credentials in
/// URLs, long random or encoded strings, home directories, and the name of this machine. It is a
/// heuristic: it cannot know a secret that looks like prose.
///
/// ```
/// let redaction = evalmesh::tools::Redaction::default().secret_prefix("acme_");
/// let text = redaction.redact("acme_12345678 opens https://me:pw@example.com");
/// assert_eq!(text, "<secret> opens https://<secret>@example.com");
/// ```
#[derive(Clone, Default)]
pub struct Redaction {
    names: Vec<String>,
    prefixes: Vec<String>,
    values: Vec<String>,
}

/// Shows nothing, because the rules may contain secrets.
impl std::fmt::Debug for Redaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redaction").finish_non_exhaustive()
    }
}

impl Redaction {
    /// Also removes the values of fields, options and variables whose names contain this, in any
    /// case.
    #[must_use]
    pub fn secret_name(mut self, part: &str) -> Self {
        self.names.push(normalized(part));
        self
    }

    /// Also removes words that start with this and go on for at least eight characters.
    #[must_use]
    pub fn secret_prefix(mut self, prefix: &str) -> Self {
        self.prefixes.push(prefix.to_owned());
        self
    }

    /// Also removes this very text, such as a password or the name of a device.
    #[must_use]
    pub fn secret_value(mut self, value: &str) -> Self {
        self.values.push(value.to_owned());
        self
    }

    /// The text with `<secret>` for each secret, `~` for home directories, and `<host>` for the
    /// name of this machine. The text may be JSON.
    #[must_use]
    pub fn redact(&self, text: &str) -> String {
        let known = self.known(text.len());
        let mut secrets: Vec<_> =
            known.iter().flat_map(|it| occurrences(text, &it.value)).collect();
        secrets.extend(private_keys(text).chain(url_credentials(text)));
        for word in runs(text, is_word) {
            secrets.extend(self.value_after(text, word.clone()));
            secrets.extend(self.has_secret_prefix(&text[word.clone()]).then_some(word));
        }
        let is_encoded = |byte: u8| byte.is_ascii_alphanumeric() || b"+/_-".contains(&byte);
        secrets.extend(runs(text, is_encoded).filter(|run| looks_random(&text[run.clone()])));
        let text = replaced(text, secrets, "<secret>");
        let text = replaced(&text, home_directories(&text), "~");
        let host = host_name();
        let hosts = runs(&text, is_word).filter(|word| text[word.clone()] == host);
        replaced(&text, hosts.collect(), "<host>")
    }

    /// The start of a program's arguments, as one redacted line.
    pub(crate) fn preview(&self, arguments: impl IntoIterator<Item = String>) -> String {
        // In a line, nothing shows where a value with spaces ends.
        let mut follows_name = false;
        let hide = |argument: String| {
            let (name, value) = argument.split_once('=').unzip();
            let is_name = self.is_secret_name(name.unwrap_or(&argument));
            let is_option = is_name && value.is_none() && argument.starts_with('-');
            match (std::mem::replace(&mut follows_name, is_option), name) {
                (true, _) => "<secret>".to_owned(),
                (false, Some(name)) if is_name => format!("{name}=<secret>"),
                _ => argument,
            }
        };
        let line = arguments.into_iter().map(hide).collect::<Vec<_>>().join(" ");
        if line.is_empty() {
            return line;
        }
        let mut line = self.redact(&line).replace(char::is_control, " ");
        line.truncate(line.floor_char_boundary(200));
        line
    }

    /// Whether the name of a variable, field or option says that its value is secret.
    pub(crate) fn is_secret_name(&self, name: &str) -> bool {
        let name = normalized(name);
        let mut parts = SECRET_NAMES.into_iter().chain(self.names.iter().map(String::as_str));
        parts.any(|part| name.contains(part))
    }

    /// As [`Self::is_secret_name`], for a field or header. Cookies and names such as `X-Auth-Key`
    /// are secrets only there.
    pub(crate) fn is_secret_field(&self, name: &str) -> bool {
        let lower = name.to_ascii_lowercase();
        let is_key = lower.ends_with("subscription-key")
            || ["accountkey", "sharedaccesskey", "auth", "pwd"].contains(&&*lower)
            || (lower.starts_with("x-") && (lower.ends_with("-key") || lower.ends_with("-auth")));
        self.is_secret_name(name) || is_cookie(name) || is_key
    }

    fn has_secret_prefix(&self, word: &str) -> bool {
        let mut all = SECRET_PREFIXES.into_iter().chain(self.prefixes.iter().map(String::as_str));
        all.any(|prefix| word.strip_prefix(prefix).is_some_and(|rest| rest.len() >= MIN_SECRET_LEN))
    }

    /// The configured secrets, and the values of secret variables that a text of this length may
    /// contain.
    fn known(&self, max_len: usize) -> Vec<Known> {
        // Reading the environment copies all of it.
        let variables = (max_len >= MIN_SECRET_LEN).then(std::env::vars_os);
        let variables = variables.into_iter().flatten().filter_map(|(name, value)| {
            let may_occur = (MIN_SECRET_LEN..=max_len).contains(&value.len());
            if !may_occur || !self.is_secret_name(name.to_str()?) {
                return None;
            }
            Some(Known { name: name.into_string().ok()?, value: value.into_string().ok()? })
        });
        let configured = self.values.iter().filter(|value| !value.is_empty());
        let configured =
            configured.map(|value| Known { name: String::new(), value: value.clone() });
        variables.chain(leaks::learned()).chain(configured).collect()
    }

    /// The secret that a word announces, as in `token=..`, `"token":".."`, `--token ..`,
    /// `["token",".."]`, `"name":"token","value":".."` or `Bearer ..`.
    fn value_after(&self, text: &str, word: Range<usize>) -> Option<Range<usize>> {
        let (name, rest) = (&text[word.clone()], &text[word.end..]);
        let is_scheme = name == "Bearer";
        let quotes = [' ', '"', '\'', '\\'];
        let value = rest.trim_start_matches(quotes);
        // As in `environ["PASSWORD"] = ..` and `**Password**: ..`.
        let closed = value.trim_start_matches([']', '*', ' ']);
        let value = if closed.starts_with([':', '=']) { closed } else { value };
        let before = text[..word.start].trim_end_matches(quotes);
        let begins_pair = rest.starts_with(['"', '\'', '\\'])
            && (before.ends_with(['[', '(']) || (before.ends_with(',') && is_surely_header(name)));
        let value = match value
            .strip_prefix([':', '='])
            .or_else(|| value.strip_prefix("is "))
            .or_else(|| value.strip_prefix("is: "))
        {
            Some(value) => value,
            None if is_scheme || name.starts_with('-') => value.strip_prefix(',').unwrap_or(value),
            None if begins_pair => value.strip_prefix(',')?,
            None => {
                let fields = value.strip_prefix(',')?;
                let mut words = runs(fields, is_word).take(MAX_WORDS_TO_VALUE);
                let field = words.find(|it| fields[it.clone()].eq_ignore_ascii_case("value"))?;
                if fields[..field.start].contains(['{', '}']) {
                    return None;
                }
                fields[field.end..].trim_start_matches(quotes).strip_prefix(':')?
            }
        };
        let is_key_in_url = name == "key" && before.ends_with(['?', '&']);
        if !is_scheme && !is_key_in_url && !self.is_secret_field(name) {
            return None;
        }
        let value = value.trim_start_matches(' ');
        // As in `password: str = ".."` and `**Password:** ..`.
        let fillers = ["str = ", "string = ", "** "];
        let value = fillers.iter().find_map(|it| value.strip_prefix(it)).unwrap_or(value);
        // The values of these headers have spaces in them.
        let within = extent(value, normalized(name).contains("AUTHORIZATION") || is_cookie(name));
        // `max_tokens` is a number, and no secret.
        let is_count = normalized(name).contains("TOKENS")
            && value[within.clone()].bytes().all(|byte| byte.is_ascii_digit());
        let start = text.len() - value.len();
        (!is_count).then(|| start + within.start..start + within.end)
    }
}

fn is_cookie(name: &str) -> bool {
    matches!(&*normalized(name), "COOKIE" | "COOKIES" | "SET_COOKIE")
}

fn normalized(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}

/// Where the value is with which a text starts: inside quotes, a list or map, or a bare word.
fn extent(text: &str, has_spaces: bool) -> Range<usize> {
    // In JSON within JSON, a quote has a backslash.
    if let Some(quote) = ["\"", "'", "\\\""].into_iter().find(|quote| text.starts_with(quote)) {
        let mut quotes = text.match_indices(quote).skip(1).map(|(at, _)| at);
        let end = quotes.find(|at| !text[..*at].ends_with('\\'));
        return quote.len()..end.unwrap_or(text.len());
    }
    if text.starts_with(['[', '{']) {
        let mut depth = 0;
        let last = text.find(|c| {
            depth += i32::from(matches!(c, '[' | '{')) - i32::from(matches!(c, ']' | '}'));
            depth == 0
        });
        return 0..last.map_or(text.len(), |last| last + 1);
    }
    let is_end = |c| matches!(c, '"' | '\n' | '&' | ',' | '}') || (c == ' ' && !has_spaces);
    0..text.find(is_end).unwrap_or(text.len())
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-'
}

/// The longest runs of such ASCII characters. The letter of an escape such as `\n` is in none.
fn runs(text: &str, belongs: impl Fn(u8) -> bool) -> impl Iterator<Item = Range<usize>> {
    let bytes = text.as_bytes();
    let is_escape = |at: usize| at > 0 && bytes[at - 1] == b'\\' && b"nrt".contains(&bytes[at]);
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = (end..bytes.len()).find(|at| belongs(bytes[*at]) && !is_escape(*at))?;
        end = (start..bytes.len()).find(|at| !belongs(bytes[*at])).unwrap_or(bytes.len());
        Some(start..end)
    })
}

/// Whether a run may be a key, or bytes in hexadecimal or Base64, rather than a path or a name.
fn looks_random(run: &str) -> bool {
    let has = |class: fn(&u8) -> bool| run.as_bytes().iter().any(class);
    let is_mixed = has(u8::is_ascii_uppercase) && has(u8::is_ascii_lowercase);
    let longest = run.split(['/', '_', '-']).map(str::len).max().unwrap_or(0);
    (run.len() >= 32 && has(u8::is_ascii_digit) && (longest >= 32 || (is_mixed && longest >= 12)))
        || longest >= 64
}

fn private_keys(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices("-----BEGIN").map(|(start, _)| {
        start..text[start..].find("-----END").map_or(text.len(), |len| start + len)
    })
}

/// What URLs have before an `@`.
fn url_credentials(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices("://").filter_map(|(at, separator)| {
        let start = at + separator.len();
        let authority = text[start..].split(['/', ' ', '"', '\n']).next()?;
        Some(start..start + authority.rfind('@')?)
    })
}

/// Where a text names the home directory of this user or any other.
fn home_directories(text: &str) -> Vec<Range<usize>> {
    let name_len = |at: usize| {
        let rest = &text[at..];
        rest.find(|c: char| !c.is_alphanumeric() && !"_-.".contains(c)).unwrap_or(rest.len())
    };
    let mut found = Vec::new();
    for parent in ["/home/", "/Users/", r"C:\Users\", r"C:\\Users\\"] {
        let starts = text.match_indices(parent).map(|(start, _)| (start, start + parent.len()));
        found.extend(starts.map(|(start, name)| start..name + name_len(name)));
    }
    let own = std::env::home_dir().filter(|home| home.parent().is_some());
    if let Some(own) = own.as_ref().and_then(|home| home.to_str()) {
        let all = text.match_indices(own).map(|(start, _)| start..start + own.len());
        found.extend(all.filter(|home| name_len(home.end) == 0));
    }
    found
}

/// The name of this machine, without its domain.
fn host_name() -> String {
    #[cfg(unix)]
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    let name = std::env::var("COMPUTERNAME").unwrap_or_default();
    name.split('.').next().filter(|name| *name != "localhost").unwrap_or_default().to_owned()
}

/// Whether a name in a flat list, such as Node's `rawHeaders`, is followed by its value. `password`
/// may be followed by the name of another column.
fn is_surely_header(name: &str) -> bool {
    let is_one_of = ["authorization", "cookie"].iter().any(|it| name.eq_ignore_ascii_case(it));
    is_one_of || (name.contains('-') && !name.contains(char::is_whitespace))
}

/// Replaces ranges of a text. Those that overlap count as one.
fn replaced(text: &str, mut ranges: Vec<Range<usize>>, with: &str) -> String {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_compact_by_key(|range| range.start);
    let (mut result, mut done) = (String::new(), 0);
    for range in ranges {
        if range.start >= done {
            result.extend([&text[done..range.start], with]);
        }
        done = done.max(range.end);
    }
    result + &text[done..]
}

/// Other fields may stand between the name of a header and its value.
const MAX_WORDS_TO_VALUE: usize = 16;

/// A shorter text would match by chance.
const MIN_SECRET_LEN: usize = 8;

const SECRET_NAMES: [&str; 11] = [
    "TOKEN",
    "SECRET",
    "PASSWORD",
    "PASSWD",
    "PASSPHRASE",
    "API_KEY",
    "APIKEY",
    "ACCESS_KEY",
    "AUTHORIZATION",
    "PRIVATE",
    "CREDENTIAL",
];

/// How the keys of well-known services start, and the parts of a JSON Web Token.
const SECRET_PREFIXES: [&str; 18] = [
    "sk-",
    "gsk_",
    "xai-",
    "pplx-",
    "tvly-",
    "sk_live_",
    "sk_test_",
    "ghp_",
    "gho_",
    "ghs_",
    "github_pat_",
    "glpat-",
    "xoxb-",
    "xoxp-",
    "hf_",
    "AKIA",
    "AIza",
    "eyJ",
];
