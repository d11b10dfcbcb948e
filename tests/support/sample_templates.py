"""The files of a template that passes ``templates check``."""

GOOD = {
    "template.toml": '[parameters]\nname = "string"\n[samples.default]\nname = "Ayşe"\n',
    "subject.txt": "Hello {{ name }}",
    "body.html": '<p title="{{ name }}" id=a>{{ name }}</p>\n<a href="https://shop.com/">shop</a>',
}
