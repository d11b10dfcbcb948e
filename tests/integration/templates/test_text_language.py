"""Plurals and month names follow the language of the text that was chosen, where it is known."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.sent_templates import build_templates_from_snapshot
from outbox_mail.mail.templates.storage.file_cache import ReloadIntervals

Write = Callable[[Mapping[str, str]], Templates]

MONTH = "{{ '2027-01-31' | date('MMMM') }}"
COMMENTS = "{{ n | plural(one='One new comment', other='# new comments') }}"
GERMAN_FOLDER = {"T/de/subject.txt": "Hallo", "T/de/body.txt": MONTH}
GERMAN_CATALOG = {"_translations/de.po": 'msgid "Hello"\nmsgstr "Hallo"'}
TRANSLATED_SUBJECT = {"T/subject.txt": "{{ _('Hello') }}, your invoice is due"}


def build_files(body: str, others: Mapping[str, str]) -> dict[str, str]:
    return {"T/subject.txt": "Your invoice is due", "T/body.txt": body, **others}


@pytest.mark.parametrize("translation", [GERMAN_FOLDER, GERMAN_CATALOG | TRANSLATED_SUBJECT], ids=["folder", "gettext"])
@pytest.mark.parametrize(
    ("body", "locale", "count", "expected"),
    [
        (COMMENTS, "uk", 21, "21 new comments"),
        (COMMENTS, "fr", 0, "0 new comments"),
        ("{{ '2027-01-31' | date('long') }}", "uk", 0, "January 31, 2027"),
        ("{{ 'PT2H' | duration }}", "uk", 0, "2 hours"),
        ("{{ n | money('EUR', format_type='name') }}", "uk", 2, "2.00 euros"),
        (MONTH, "de-AT", 0, "Jänner"),
        ("{{ '2027-01-31' | date('MMMM', locale='fr') }}", "uk", 0, "janvier"),
    ],
)
def test_words_follow_the_chosen_text(
    write: Write, translation: Mapping[str, str], *, body: str, locale: str, count: int, expected: str
) -> None:
    assert write(build_files(body, translation)).render("T", {"n": count}, locale=locale).text == expected


@pytest.mark.parametrize(
    ("body", "locale", "expected"),
    [
        ("{{ 1234.5 | money('EUR') }}", "tr", "€1.234,50"),
        ("{{ 1200 | plural(other='# comments') }}", "tr", "1.200 comments"),
        ("{{ '2027-02-01' | date('short') }}", "fr", "01/02/2027"),
        ("{{ '2027-02-01' | date('short') }}", "bg", "1.02.27\N{NARROW NO-BREAK SPACE}\N{CYRILLIC SMALL LETTER GHE}."),
        ("{{ ('2027-02-01T22:30' | datetime('short'))[:9] }}", "ko", "27. 2. 1."),
        ("{{ '22:30' | time }}", "fr", "22:30"),
        ("{{ '2027-01-31' | date('long') }}", "en-GB", "31 January 2027"),
    ],
)
def test_figures_follow_the_recipient(write: Write, body: str, locale: str, expected: str) -> None:
    assert write(build_files(body, GERMAN_FOLDER)).render("T", {}, locale=locale).text == expected


@pytest.mark.parametrize(
    "others",
    [
        pytest.param({}, id="no translation"),
        pytest.param({"T/subject.txt": "Votre facture", "T/en/body.txt": "Hello"}, id="English is a translation"),
        pytest.param({"T/subject.txt": "Votre facture", **GERMAN_FOLDER}, id="French without accents"),
        pytest.param(
            {"T/subject.txt": "Votre commande New Balance est en route depuis ce matin", **GERMAN_FOLDER},
            id="French with an English name",
        ),
        pytest.param({"T/fr-CA/body.txt": "Bonjour"}, id="regional variant"),
        pytest.param({"T/old/body.txt": "Bonjour"}, id="folder that is no language"),
        pytest.param({"T/subject.txt": "Échéance", **GERMAN_FOLDER}, id="text is not English"),
        pytest.param(
            {"T/subject.txt": "{{ 'Facture' if locale == 'fr' else 'Your invoice is due' }}", **GERMAN_FOLDER},
            id="translated in a condition",
        ),
        pytest.param(GERMAN_CATALOG, id="catalogue of other templates"),
        pytest.param(
            {"T/subject.txt": "{% include '_p/s.txt' %}", "_p/fr/s.txt": "Salut", **GERMAN_FOLDER}, id="include"
        ),
    ],
)
def test_text_that_may_be_in_the_recipients_language_keeps_its_words(write: Write, others: Mapping[str, str]) -> None:
    assert write(build_files(MONTH, others)).render("T", {}, locale="fr").text == "janvier"


def test_untranslated_text_is_in_the_default_locale(write: Write, folder: Path) -> None:
    write(build_files(f"Ödeme: {MONTH}", {"T/subject.txt": "Fatura", **GERMAN_FOLDER}))

    assert Templates([folder], default_locale="tr").render("T", {}, locale="uk").text == "Ödeme: Ocak"


@pytest.mark.parametrize("locale", ["en", "uk"])
def test_english_text_stays_english_under_another_default_locale(write: Write, folder: Path, locale: str) -> None:
    write(build_files(MONTH, GERMAN_FOLDER))

    assert Templates([folder], default_locale="tr").render("T", {}, locale=locale).text == "January"


def test_english_html_is_recognised_among_its_markup(write: Write) -> None:
    style = "<style>td { color: red; font-family: Arial, sans-serif; padding: 0 }</style>"
    body = f'{style}<p class="main wide first" style="margin: auto">Zoë, pay by&nbsp;{MONTH}</p>'
    files = {"T/subject.txt": "Your invoice", "T/body.html": body, **GERMAN_FOLDER}

    assert "January" in write(files).render("T", {}, locale="uk").text


def test_broken_file_that_is_not_rendered_fails_no_email(write: Write) -> None:
    files = build_files("{% if false %}{% include '_p/b.txt' %}{% endif %}Hi", {"_p/b.txt": "{% if", **GERMAN_FOLDER})

    assert write(files).render("T", {}, locale="uk").text == "Hi"


@pytest.mark.parametrize("translation", [GERMAN_FOLDER, GERMAN_CATALOG | TRANSLATED_SUBJECT], ids=["folder", "gettext"])
def test_snapshot_renders_the_words_that_were_sent(write: Write, translation: Mapping[str, str]) -> None:
    snapshot = write(build_files(MONTH, translation)).render("T", {}, locale="uk").template_snapshot

    assert snapshot is not None
    assert build_templates_from_snapshot(snapshot).render("T", {}, locale="uk").text == "January"


def test_added_translation_is_noticed(write: Write, folder: Path) -> None:
    write(build_files(MONTH, {}))
    templates = Templates([folder], timing=ReloadIntervals(0, 0, 0))
    assert templates.render("T", {}, locale="fr").text == "janvier"

    write(GERMAN_FOLDER)

    assert templates.render("T", {}, locale="fr").text == "January"
