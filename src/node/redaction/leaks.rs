//! Finds secrets in results, which must replay exactly and so cannot be redacted.
//!
//! A finding keeps a result from being recorded. So these rules are narrower than those of
//! [`Redaction::redact`], where a false alarm costs nothing.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde_json::Value as Json;

use super::{
    MIN_SECRET_LEN, Redaction, SECRET_NAMES, SECRET_PREFIXES, is_cookie, is_word, normalized,
    occurrences, runs, url_credentials,
};

/// The secrets of other programs that this process has been told, the newest first.
static LEARNED: Mutex<VecDeque<Known>> = Mutex::new(VecDeque::new());

/// A text that is known to be secret.
#[derive(Clone)]
pub(super) struct Known {
    /// The variable or header that it is from. Empty for a [`Redaction::secret_value`].
    pub(super) name: String,
    pub(super) value: String,
}

pub(super) fn learned() -> Vec<Known> {
    LEARNED.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
}

impl Redaction {
    /// Treats a variable of a client like one of this process, if it holds a credential. Programs
    /// load keys from files, so the node has not inherited them.
    #[cfg(feature = "cli")]
    pub(crate) fn learn(name: &str, value: &str) {
        for secret in secrets_in(name, value).iter().filter(|it| is_distinctive(name, it)) {
            Self::remember(name, secret);
        }
    }

    #[cfg(feature = "cli")]
    fn remember(name: &str, value: &str) {
        const MAX_LEARNED: usize = 256;
        const MAX_OF_ONE_NAME: usize = 64;
        let mut learned = LEARNED.lock().unwrap_or_else(PoisonError::into_inner);
        // The values of one field must not push out all others.
        let mut namesakes = 0;
        learned.retain(|known| {
            namesakes += usize::from(known.name == name);
            known.value != value && (known.name != name || namesakes < MAX_OF_ONE_NAME)
        });
        learned.push_front(Known { name: name.to_owned(), value: value.to_owned() });
        learned.truncate(MAX_LEARNED);
    }

    /// Whether a name is surely that of a credential: `api_key` and `DB_PASSWORD`, but not
    /// `max_tokens`, `tokenizer` or `page_token`.
    pub(crate) fn is_credential(name: &str) -> bool {
        let name = normalized(name).replace('_', "");
        let endings = SECRET_NAMES.into_iter().filter(|it| *it != "PRIVATE");
        let mut endings = endings.chain(["SECRETKEY", "PRIVATEKEY", "SUBSCRIPTIONKEY"]);
        endings.any(|ending| name.ends_with(&ending.replace('_', "")))
            && !OTHER_TOKENS.iter().any(|ending| name.ends_with(ending))
    }

    /// The text in a tagged value that is a string or bytes.
    pub(crate) fn text_of(json: &Json) -> Option<String> {
        String::from_utf8(bytes_of(json)?.into_owned()).ok()
    }

    /// The name and the value of a header that is a pair, or an object with a field `value`.
    pub(crate) fn as_header(json: &Json) -> Option<(String, &Json)> {
        let field = |wanted: &str| {
            let mut fields = json.as_object()?.iter();
            fields.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value)
        };
        let (name, value) = match json.as_array().map(Vec::as_slice) {
            Some([name, value]) => (name, value),
            _ => (["name", "key", "header"].into_iter().find_map(field)?, field("value")?),
        };
        Some((Self::text_of(name).filter(|it| !it.contains(char::is_whitespace))?, value))
    }

    /// Says which secret is in one of the texts of a result, without showing it.
    pub(crate) fn leak(&self, arguments: &Json, texts: &[&str]) -> Option<String> {
        let logins: Vec<_> = texts.iter().flat_map(|text| basic_logins(text)).collect();
        let is_shown = |secret: &str| {
            texts.iter().any(|it| !occurrences(it, secret).is_empty())
                || logins.iter().any(|it| it.contains(secret))
        };
        let longest = texts.iter().map(|text| text.len()).max().unwrap_or(0);
        for Known { name, value } in self.known(longest) {
            if name.is_empty() && is_shown(&value) {
                return Some("a secret".to_owned());
            }
            let is_about_secret = self.is_about_secret(&name);
            if !is_about_secret && is_distinctive(&name, &value) && is_shown(&value) {
                return Some(format!("a secret, the value of {name}"));
            }
        }
        let mut given = Vec::new();
        self.find_in("", arguments, &mut given);
        if given.iter().any(|secret| is_distinctive("", secret) && is_shown(secret)) {
            return Some("a secret from its arguments".to_owned());
        }
        let has_key = texts.iter().any(|text| self.api_keys(text).next().is_some());
        has_key.then(|| "a secret in the form of an API key".to_owned())
    }

    /// Whether a variable only sounds like a secret, as `TOKENIZER_MODEL` and `SECRET_NAME` do.
    fn is_about_secret(&self, name: &str) -> bool {
        let is_configured = self.names.iter().any(|it| normalized(name).contains(it));
        self.is_secret_name(name) && !is_configured && is_setting(name)
    }

    /// Collects the secrets in the value of a field.
    fn find_in<'a>(&self, field: &str, json: &'a Json, found: &mut Vec<Cow<'a, str>>) {
        let list = json.as_array().filter(|it| it.len() > 2).map_or(&[][..], Vec::as_slice);
        let flat = list.as_chunks().0.iter().filter_map(|[name, value]| {
            Some((name.as_str().filter(|it| super::is_surely_header(it))?.to_owned(), value))
        });
        for (name, value) in Self::as_header(json).into_iter().chain(flat) {
            // A list of words, such as `["password", "username"]`, has no digits.
            if (Self::is_credential(&name) || is_cookie(&name))
                && has_digit(&Self::text_of(value).unwrap_or_else(|| value.to_string()))
            {
                self.find_in(&name, value, found);
            }
        }
        if is_cookie(field) {
            found.extend(cookies_in(json).into_iter().map(Cow::Owned));
        }
        if Self::is_credential(field) && !json.is_string() {
            let text = Self::text_of(json).filter(|text| is_distinctive(field, text));
            found.extend(text.map(Cow::Owned));
        }
        match json {
            Json::String(_) if field == "$bytes" => {}
            Json::String(text) if Self::is_credential(field) => {
                let text = text.strip_prefix("Bearer ").unwrap_or(text);
                found.extend(Some(text).filter(|text| is_distinctive(field, text)).map(Cow::from));
            }
            Json::String(text) => {
                for word in runs(text, is_word) {
                    let name = &text[word.clone()];
                    if is_cookie(name) {
                        let header = self.value_after(text, word).map_or("", |it| &text[it]);
                        found.extend(session_cookies(header).map(Cow::from));
                    } else if ["Bearer", "AccountKey", "Pwd"].contains(&name)
                        || Self::is_credential(name)
                    {
                        let value = self.value_after(text, word).map(|value| &text[value]);
                        let value = value.map(|it| it.trim_end_matches(['.', ';', ')']));
                        // Prose and code also have "password is required" and `token = read()`.
                        let value = value.filter(|it| has_digit(it) && !it.contains(['(', '[']));
                        found.extend(value.map(Cow::from));
                    }
                }
                let passwords = url_credentials(text).filter_map(|it| text[it].split_once(':'));
                found.extend(passwords.map(|(_, password)| password.into()));
                let dotted = runs(text, |byte| is_word(byte) || byte == b'.').map(|it| &text[it]);
                let web_tokens = dotted.filter(|it| it.starts_with("eyJ") && it.contains(".eyJ"));
                found.extend(web_tokens.map(|token| token.trim_end_matches('.').into()));
                let keys = text.split("PRIVATE KEY-----").skip(1);
                let lines = keys.filter_map(|key| key.split_whitespace().next());
                found.extend(lines.filter(|line| line.len() >= 32).map(Cow::from));
            }
            Json::Array(items) => items.iter().for_each(|item| self.find_in(field, item, found)),
            Json::Object(fields) => {
                for (name, value) in fields {
                    self.find_in(name, value, found);
                }
            }
            _ => {}
        }
    }

    /// The words that have the prefix and the looks of an API key.
    fn api_keys<'a>(&'a self, text: &'a str) -> impl Iterator<Item = &'a str> {
        // Any JSON in Base64 starts with `eyJ`.
        let prefixes = SECRET_PREFIXES.into_iter().filter(|it| *it != "eyJ");
        let prefixes = prefixes.chain(self.prefixes.iter().map(String::as_str));
        // Long Base64 has any prefix by chance.
        let words = runs(text, |byte| is_word(byte) || b"+/".contains(&byte));
        words.map(|word| &text[word]).filter(move |word| {
            (20..=256).contains(&word.len())
                && prefixes.clone().any(|prefix| word.starts_with(prefix))
                && has_digit(word)
                && !word.contains("EXAMPLE")
                && !is_name_of_model(word)
        })
    }
}

/// The secrets in a client's variable, in the forms in which a program uses them.
#[cfg(feature = "cli")]
fn secrets_in(name: &str, value: &str) -> Vec<String> {
    // A connection string or a JSON document has its secrets inside.
    let json = serde_json::from_str(value).unwrap_or_else(|_| Json::from(value.replace(';', " ")));
    let passwords = url_credentials(value).filter_map(|it| value[it].split_once(':'));
    let mut inside: Vec<Cow<'_, str>> = passwords.map(|(_, password)| password.into()).collect();
    Redaction::default().find_in("", &json, &mut inside);
    let decode =
        |it: &str| percent_encoding::percent_decode_str(it).decode_utf8_lossy().into_owned();
    let mut found: Vec<_> = inside.iter().flat_map(|it| [decode(it), it.to_string()]).collect();
    let is_secret = holds_secret(name, value);
    // The parts of a `CACHE_KEY` are data.
    if is_secret && !json.is_object() && Redaction::default().is_secret_name(name) {
        found.extend(value.split(',').map(|it| it.trim().to_owned()));
    }
    // `postgres://inventory:inventory@db` has a word of the project.
    found.retain(|it| has_digit(it));
    found.extend(is_secret.then(|| value.trim().to_owned()));
    found
}

/// Whether the whole value is secret. If its name leaves doubt, it must look like one.
#[cfg(feature = "cli")]
fn holds_secret(name: &str, value: &str) -> bool {
    const VARIANTS: [&str; 12] = [
        "BACKUP",
        "BASE",
        "DEV",
        "LIVE",
        "NEW",
        "OLD",
        "PRIMARY",
        "PROD",
        "PRODUCTION",
        "SECONDARY",
        "STAGING",
        "TEST",
    ];
    if Redaction::is_credential(name) {
        return true;
    }
    let is_variable = !name.contains(char::is_lowercase);
    let name = normalized(name);
    let name = name.trim_end_matches(|it: char| it.is_ascii_digit() || it == '_');
    if name.contains("WEBHOOK") && value.starts_with("https://") {
        return value.rsplit('/').next().is_some_and(|it| it.len() >= 16 && has_digit(it));
    }
    let (start, last) = name.rsplit_once('_').unwrap_or(("", name));
    // `SERPAPI_KEY` is a secret, and `SORT_KEY` is not.
    if last == "KEY" && !start.is_empty() && value.len() >= 16 {
        return has_digit(value);
    }
    // Neither `PWD` nor `first_pass` has a password.
    let is_stage = ["FIRST", "SECOND", "THIRD", "LAST", "FINAL", "NEXT"].contains(&start);
    let may_be_short_form = if start.is_empty() { !is_variable } else { !is_stage };
    // `TOKEN_ADDRESS` has data, unlike `API_KEY_OF_ADA`.
    let has_sure_word = ["API_KEY_", "PASSWORD_"].iter().any(|it| name.contains(it));
    let has_name = Redaction::is_credential(name.trim_end_matches('S'))
        || (may_be_short_form && ["PASS", "PWD"].contains(&last))
        || (VARIANTS.contains(&last) && Redaction::is_credential(start))
        || (is_variable && !is_setting(name) && has_sure_word);
    let is_place = value.starts_with(['/', '.', '~']) || value.contains("://");
    has_name && has_digit(value) && !is_place && !value.contains(' ')
}

/// The `user:password` of each header for HTTP's basic authentication.
fn basic_logins(text: &str) -> impl Iterator<Item = String> {
    text.split("Basic ").skip(1).filter_map(|rest| {
        let encoded =
            rest.split(|it: char| !it.is_ascii_alphanumeric() && !"+/".contains(it)).next()?;
        // Another field may follow at once.
        let decode = |len: usize| STANDARD_NO_PAD.decode(&encoded[..len]).ok();
        let bytes = decode(encoded.len()).or_else(|| decode(encoded.len() / 4 * 4))?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    })
}

/// Some providers begin both their keys and their models so, as in `xai-grok-4-fast-reasoning`.
fn is_name_of_model(word: &str) -> bool {
    ["xai-", "pplx-"].iter().any(|it| word.starts_with(it))
        && word.split('-').all(|it| it.len() < 16)
}

fn is_setting(name: &str) -> bool {
    normalized(name).rsplit('_').next().is_some_and(|last| SETTINGS.contains(&last))
}

/// The content of a tagged value that is a string or bytes.
fn bytes_of(json: &Json) -> Option<Cow<'_, [u8]>> {
    match json {
        Json::String(text) => Some(text.as_bytes().into()),
        // serde gives a short `Vec<u8>` this form.
        Json::Array(items) if !items.is_empty() => {
            items.iter().map(|item| u8::try_from(item.as_u64()?).ok()).collect()
        }
        other => Some(STANDARD.decode(other.get("$bytes")?.as_str()?).ok()?.into()),
    }
}

/// What must not be repeated of a header, a single cookie, or a map of them.
fn cookies_in(json: &Json) -> Vec<String> {
    let secret = |name: &str, value| Redaction::text_of(value).filter(|it| is_session(name, it));
    if let Some(header) = Redaction::text_of(json) {
        session_cookies(&header).map(str::to_owned).collect()
    } else if let Some((name, value)) = Redaction::as_header(json) {
        secret(&name, value).into_iter().collect()
    } else {
        json.as_object().into_iter().flatten().filter_map(|(name, it)| secret(name, it)).collect()
    }
}

/// With their names, since a browser's header also has dates and public ids.
fn session_cookies(header: &str) -> impl Iterator<Item = &str> {
    let cookies = header.split(';').map(str::trim);
    cookies.filter(|it| it.split_once('=').is_some_and(|(name, value)| is_session(name, value)))
}

fn is_session(name: &str, value: &str) -> bool {
    let is_attribute = matches!(&*normalized(name), "DOMAIN" | "EXPIRES" | "MAX_AGE" | "PATH");
    !is_attribute && value.len() >= MIN_SECRET_LEN && has_digit(value)
}

fn has_digit(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_digit())
}

/// Whether a text that has this value is likely to have it from the secret, unlike one that
/// mentions "postgres" with `POSTGRES_PASSWORD=postgres`.
fn is_distinctive(name: &str, value: &str) -> bool {
    // As in `stem(token="connection")`.
    let is_word_of_text =
        name.eq_ignore_ascii_case("token") && value.chars().all(char::is_alphabetic);
    value.len() >= MIN_SECRET_LEN
        && !is_word_of_text
        && !normalized(name).contains(&normalized(value))
        && !DEFAULT_PASSWORDS.iter().any(|word| word.eq_ignore_ascii_case(value))
}

/// The texts that the events of a stream spell: each field's strings or bytes, joined.
#[derive(Default)]
pub(crate) struct Joined(BTreeMap<String, Vec<u8>>);

impl Joined {
    pub(crate) fn push(&mut self, event: &Json) {
        self.push_at(&mut String::new(), event);
    }

    /// Adds a JSON document, or else the JSON in server-sent events or in lines.
    pub(crate) fn push_text(&mut self, text: &str) {
        if let Ok(json) = serde_json::from_str(text) {
            return self.push(&json);
        }
        for line in text.split(['\r', '\n']) {
            if let Ok(json) = serde_json::from_str(line.strip_prefix("data:").unwrap_or(line)) {
                self.push(&json);
            }
        }
    }

    pub(crate) fn texts(&self) -> impl Iterator<Item = Cow<'_, str>> {
        self.0.values().map(|bytes| String::from_utf8_lossy(bytes))
    }

    fn push_at(&mut self, path: &mut String, json: &Json) {
        const TUPLE_LEN: std::ops::RangeInclusive<usize> = 2..=8;
        if let Some(bytes) = bytes_of(json) {
            // Numbers between the pieces of a text must not break it up.
            let path = if json.is_array() { format!("{path}[]") } else { path.clone() };
            // The texts in an array of numpy are UTF-32.
            return self.0.entry(path).or_default().extend(bytes.iter().filter(|it| **it != 0));
        }
        match json {
            Json::Array(items) => {
                for (at, item) in items.iter().enumerate() {
                    self.push_at(path, item);
                    // The places of a tuple such as `("token", text)` are fields too.
                    if TUPLE_LEN.contains(&items.len()) && bytes_of(item).is_some() {
                        self.push_at(&mut format!("{path}[{at}]"), item);
                    }
                }
            }
            Json::Object(fields) => {
                // The deltas of several choices or tool calls take turns.
                let index = fields.get("index").or_else(|| fields.get("output_index"));
                let index = index.and_then(Json::as_u64).unwrap_or(0).to_string();
                let outer = path.len();
                for (name, value) in fields {
                    path.extend([&index, ".", name]);
                    self.push_at(path, value);
                    path.truncate(outer);
                }
            }
            _ => {}
        }
    }
}

/// The last words of variables that describe a secret, or only sound like one.
const SETTINGS: [&str; 18] = [
    "ALGORITHM",
    "BUDGET",
    "DIR",
    "ENCODING",
    "ENDPOINT",
    "FILE",
    "ADDRESS",
    "HOST",
    "IP",
    "LIMIT",
    "MODEL",
    "NAME",
    "PATH",
    "REGION",
    "TOKENIZER",
    "TTL",
    "TYPE",
    "VERSION",
];

/// The ends of names of tokens that are no credentials.
const OTHER_TOKENS: [&str; 7] = [
    "PAGETOKEN",
    "NEXTTOKEN",
    "CONTINUATIONTOKEN",
    "STOPTOKEN",
    "EOSTOKEN",
    "BOSTOKEN",
    "PADTOKEN",
];

/// The passwords of development set-ups, and our placeholder. They are also ordinary words.
const DEFAULT_PASSWORDS: [&str; 14] = [
    "changeme",
    "clickhouse",
    "database",
    "development",
    "elasticsearch",
    "evalmesh-replay",
    "keycloak",
    "localhost",
    "localstack",
    "minioadmin",
    "password",
    "postgres",
    "postgresql",
    "rabbitmq",
];

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::*;

    #[test]
    fn the_secret_in_a_longer_value_is_learned() {
        for (name, value) in [
            ("DATABASE_URL", "postgres://u:Zebra1%40horse@db/x"),
            ("STORAGE", "AccountName=a;AccountKey=Zebra1@horse"),
            ("ODBC", "Server=db;Password=Zebra1@horse;Uid=a"),
            ("CREDENTIALS", r#"{"client_secret":"Zebra1@horse"}"#),
            ("API_KEYS", "other123,Zebra1@horse"),
            ("AUTHORIZATION", "Bearer Zebra1@horse\n"),
        ] {
            assert!(secrets_in(name, value).contains(&"Zebra1@horse".to_owned()), "{name}");
        }
    }

    #[test]
    fn a_password_is_found_in_a_login_and_in_markup() {
        let rules = Redaction::default();
        let header = format!("Basic {}", STANDARD.encode("ada:Zebra2horse"));
        assert!(
            rules.leak(&serde_json::json!({ "password": "Zebra2horse" }), &[&header]).is_some()
        );
        for text in ["password: str = 'Z'", "**Password:** Z", "env['PASSWORD'] = 'Z'", "/?key=Z"] {
            assert_eq!(rules.redact(text), text.replace('Z', "<secret>"));
        }
    }

    #[test]
    fn a_doubtful_name_needs_a_value_that_looks_secret() {
        for name in
            ["API_TOKEN_PROD", "SERVICE_API_KEY_2", "SECRET_KEY_BASE", "DB_PASS", "credentials"]
        {
            assert!(holds_secret(name, "Zebra94horse"), "{name}");
            assert!(!holds_secret(name, "/run/keys/1"), "{name}");
        }
        for name in ["TOKENIZER_MODEL", "SECRET_NAME", "SORT_KEY", "PWD", "token_id", "first_pass"]
        {
            assert!(!holds_secret(name, "gpt-4o-mini"), "{name}");
        }
    }
}
