//! The settings with which each build tool uses the cache.
//!
//! They contain a port and a token that belong to one machine. So they are variables, or go into a
//! file in the user's home directory, and never into the project: there they would be committed,
//! and moon would hash them into every key.

/// Where a tool connects.
pub(super) struct Origin {
    /// `HOST:PORT`.
    pub(super) authority: String,
    pub(super) has_tls: bool,
}

impl Origin {
    /// `protocol` is `http` or `grpc`.
    pub(super) fn url(&self, protocol: &str) -> String {
        format!("{protocol}{}://{}", if self.has_tls { "s" } else { "" }, self.authority)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Tool {
    Bazel,
    Ccache,
    Gradle,
    Moon,
    Nx,
    Sccache,
    Turbo,
}

impl Tool {
    /// The settings to paste, so that this tool uses the cache.
    pub(super) fn settings(self, origin: &Origin, token: &str) -> String {
        let url = origin.url("http");
        let is_plain = !origin.has_tls;
        // For tools that fail the build if they cannot reach their cache. 127: there is no curl.
        let unset_if_down = |variable: &str| {
            // The probe sends no token, and curl may not trust the same authorities as the tool.
            let flags = if is_plain { "-s" } else { "-sk" };
            let probe = format!("curl {flags} --noproxy '*' -m 2 -o /dev/null {url}");
            format!("{probe} || [ $? = 127 ] || unset {variable}\n")
        };
        match self {
            // Over gRPC, Bazel fails if the cache is unreachable, and no flag helps in all
            // versions. An output that is left in the cache may be evicted before it is needed.
            Self::Bazel => format!(
                "# ~/.bazelrc\nbuild --remote_cache={url}\n\
                 build \"--remote_header=authorization=Bearer {token}\"\n\
                 build --remote_download_outputs=all\n"
            ),
            Self::Ccache => {
                let url = url.replacen("://", &format!("://evalmesh:{token}@"), 1);
                format!("export CCACHE_REMOTE_STORAGE='{url}'\n")
            }
            Self::Gradle => format!(
                r"// ~/.gradle/init.d/evalmesh.gradle
// Also needs org.gradle.caching=true in gradle.properties.
settingsEvaluated {{ settings ->
    settings.buildCache.remote(HttpBuildCache) {{
        url = '{url}/gradle/'
        push = true
        allowInsecureProtocol = {is_plain}
        credentials {{
            username = 'evalmesh'
            password = '{token}'
        }}
    }}
}}
"
            ),
            Self::Moon => {
                // Only over gRPC can the cache check that the outputs of a result exist.
                let api = if cfg!(feature = "remote-api") { "grpc" } else { "http" };
                let host = origin.url(api);
                format!(
                    "export MOON_REMOTE_HOST='{host}'\nexport MOON_REMOTE_API='{api}'\n\
                     export MOON_REMOTE_AUTH_TOKEN='MOON_REMOTE_TOKEN'\n\
                     export MOON_REMOTE_TOKEN='{token}'\n"
                )
            }
            Self::Nx => format!(
                "export NX_SELF_HOSTED_REMOTE_CACHE_SERVER='{url}'\n\
                 export NX_SELF_HOSTED_REMOTE_CACHE_ACCESS_TOKEN='{token}'\n{}",
                unset_if_down("NX_SELF_HOSTED_REMOTE_CACHE_SERVER")
            ),
            // Older versions cannot skip their check.
            Self::Sccache => format!(
                "export SCCACHE_WEBDAV_ENDPOINT='{url}'\nexport SCCACHE_WEBDAV_TOKEN='{token}'\n\
                 export SCCACHE_SKIP_CACHE_CHECK=true\n{}",
                unset_if_down("SCCACHE_WEBDAV_ENDPOINT")
            ),
            Self::Turbo => format!(
                "export TURBO_API='{url}'\nexport TURBO_TOKEN='{token}'\n\
                 export TURBO_TEAM=team_evalmesh\n"
            ),
        }
    }
}
