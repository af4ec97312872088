"""Describes constant texts without their secrets, and without the place of the checkout."""

import base64
import os
import re

_SECRET_VARIABLE = re.compile(r"(^|_)(KEY|APIKEY|TOKEN|SECRET|PASSWORD|PASSWD|PASS|CREDENTIALS?)$")
_SECRET_NAME = re.compile(
    r"(api_?key|(access|secret|private)_key|secret|passw(or)?d|(api|access|auth|bearer)_token)$",
    re.IGNORECASE,
)
_NAMED_LITERAL = re.compile(r"""\b(\w+)["']?(?:: [\w |\[\]]+)? ?[=:] ?(?:\w+\()?(["'])\S*?\2""")
# A key has a long run of letters and digits, which a name such as "hf_wikitext_103_train" has not.
_KEY_SHAPE = re.compile(
    r"\b((sk-|gh[opsu]_|github_pat_|xox[abp]-|hf_)(?=[\w-]*?[^\W_]{16})|AKIA|AIza)[\w-]{16,}"
)
# A base URL of the model proxy, which is another one in each run. It has its settings in Base64.
_PROXY = re.compile(r"http://[\w.-]+:\d+/proxy/\w+\.([\w-]{8,})/(openai/v1|\w+)/?", re.ASCII)
# A header that was made from a key which is not set.
_NO_KEY = re.compile("Bearer (None|evalmesh-replay)?")
# A shorter secret is often a common word.
_MIN_SECRET = 8
SECRET = "\0secret"


class Texts:
    def __init__(self, root: str | None, hides_secrets: bool = True) -> None:
        self._hides_secrets = hides_secrets
        self._root = root and root != os.sep and re.compile(re.escape(root) + r"(?![\w.-])")
        door = os.environ.get("EVALMESH_API_URL")
        self._replaced = {}
        # The values that may be settings, such as that of `SORT_KEY`.
        self._doubtful: set[str] = set()
        self.local: dict[str, None] = {}
        """What was left out, and counts without a tape."""
        for name, value in sorted(os.environ.items(), key=lambda it: -len(it[1])):
            is_secret = _SECRET_VARIABLE.search(name.upper()) and len(value) >= _MIN_SECRET
            if is_secret and hides_secrets:
                self._replaced[value] = SECRET
                if not _SECRET_NAME.search(name) and not re.search(r"\d", value):
                    self._doubtful.add(value)
            elif value == door:
                self._replaced[value] = "\0proxy"
        self.has_root = False
        """Whether a text had the path of the project."""

    def is_secret(self, name: str, value: object) -> bool:
        """Whether a variable holds a secret of the environment, or would if that were set."""
        if not self._hides_secrets:
            return False
        if value is None or (type(value) is str and (not value or value in self._replaced)):
            if value in self._doubtful:
                self.local[str(value)] = None
            return bool(_SECRET_VARIABLE.search(name.upper()))
        return False

    def may_be_secret(self, name: str, value: object) -> bool:
        is_word = type(value) is str and len(value) >= _MIN_SECRET and len(value.split()) == 1
        return is_word and bool(_SECRET_NAME.search(name))

    def _hide(self, key: re.Match[str]) -> str:
        if not re.search(r"\d", key[0]):
            # It may be a name, such as "hf_AutoModelForCausalLM".
            self.local[key[0]] = None
        return SECRET

    def describe(self, text: str) -> str:
        self.local |= dict.fromkeys(it for it in sorted(self._doubtful) if it in text)
        self.local |= dict.fromkeys(_upstream(it[1]) for it in _PROXY.finditer(text))
        text = _PROXY.sub("\0proxy", text)
        if self._hides_secrets and _NO_KEY.fullmatch(text):
            self.local[text] = None
            text = f"Bearer {SECRET}"
        for value, replacement in self._replaced.items():
            # A password such as "postgres" would hide the edits of a prompt.
            if not value.isalpha():
                text = text.replace(value, replacement)
        if self._hides_secrets:
            text = _KEY_SHAPE.sub(self._hide, text)
        if self._root:
            text, count = self._root.subn("\0root", text)
            self.has_root |= count > 0
        return ascii(text)


def is_secret_name(name: str) -> bool:
    return bool(_SECRET_NAME.search(name))


def without_secrets(source: str) -> str:
    """Code without the literals that it gives to names such as `api_key`."""
    return _NAMED_LITERAL.sub(lambda it: it[1] if is_secret_name(it[1]) else it[0], source)


def _upstream(settings: str) -> str:
    """The end of a base URL's settings, which begins with the upstream."""
    padding = "A" * (-len(settings) % 4)
    return base64.urlsafe_b64decode(settings + padding).partition(b"://")[2].rstrip(b"\0").hex()
