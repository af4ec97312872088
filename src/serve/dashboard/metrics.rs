//! The two text formats of `/metrics`. A node writes `OpenMetrics`, from which Prometheus's classic
//! format differs only in its comments.

use hyper::header::{ACCEPT, HeaderMap};

use crate::compact::CollectMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    OpenMetrics,
    Classic,
}

impl Format {
    /// The classic format is for a client that ranks it higher.
    pub(super) fn accepted_by(headers: &HeaderMap) -> Self {
        let quality = |media_type: &str| {
            let lists = headers.get_all(ACCEPT).iter().filter_map(|list| list.to_str().ok());
            let ranges = lists.flat_map(|list| list.split(','));
            ranges.map(|range| quality_in(range, media_type)).fold(0.0, f32::max)
        };
        if quality("text/plain") > quality("application/openmetrics-text") {
            Self::Classic
        } else {
            Self::OpenMetrics
        }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    pub(super) fn convert(self, open_metrics: String) -> String {
        match self {
            Self::OpenMetrics => open_metrics,
            Self::Classic => classic(&open_metrics),
        }
    }
}

/// The weight that one element of an `Accept` header gives to a media type.
fn quality_in(range: &str, media_type: &str) -> f32 {
    let mut parts = range.split(';').map(str::trim);
    if !parts.next().is_some_and(|name| name.eq_ignore_ascii_case(media_type)) {
        return 0.0;
    }
    parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0)
}

/// The classic format has no type `info`, and names a counter as its samples are named.
fn classic(open_metrics: &str) -> String {
    let declarations = open_metrics.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let types = declarations.filter_map(|it| it.split_once(' ')).collect_map();
    let suffix = |name: &str| match types.get(name).copied() {
        Some("counter") => "_total",
        Some("info") => "_info",
        _ => "",
    };
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", "TYPE", name, "info"] => Some(format!("# TYPE {name}_info gauge\n")),
        ["#", keyword @ ("TYPE" | "HELP"), name, rest] => {
            Some(format!("# {keyword} {name}{} {rest}\n", suffix(name)))
        }
        ["#", ..] => None,
        _ => Some(format!("{line}\n")),
    };
    open_metrics.lines().filter_map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_classic_format_is_for_those_who_prefer_it() {
        for (accept, format) in [
            ("*/*", Format::OpenMetrics),
            ("text/plain;q=0", Format::OpenMetrics),
            ("application/openmetrics-text;q=0.5,text/plain;q=0.3,*/*;q=0.2", Format::OpenMetrics),
            ("text/plain;version=0.0.4", Format::Classic),
            ("application/openmetrics-text; q=0.5, Text/Plain", Format::Classic),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())]);
            assert_eq!(Format::accepted_by(&headers), format, "{accept}");
        }
    }
}
