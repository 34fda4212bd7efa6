"""Updates the pages in docs/reference/."""

from tools.reference import generate

for page, text in generate().items():
    page.write_text(text, encoding="utf-8")
