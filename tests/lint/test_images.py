"""Checks the pictures in docs/images/. `test_docs.py` checks that every linked picture exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.source_files import ROOT, text_files

IMAGES = sorted((ROOT / "docs" / "images").iterdir())
SIZE_BYTES_MAX = 300_000
EXTERNAL_RESOURCE = re.compile(rb"""(?:url\(|href=)["']?+(?!#)|@import|<script""")


def test_every_picture_is_shown_with_alternative_text() -> None:
    shown = {
        (page.parent / target).resolve()
        for page in text_files()
        if page.suffix == ".md"
        for target in re.findall(r"!\[[^\]]+\]\(([^)]+)\)", page.read_text(encoding="utf-8"))
    }
    assert [image.name for image in IMAGES if image not in shown] == []


@pytest.mark.parametrize("image", IMAGES, ids=lambda image: image.name)
def test_picture_is_small_and_loads_nothing(image: Path) -> None:
    assert image.stat().st_size < SIZE_BYTES_MAX
    if image.suffix == ".svg":
        assert EXTERNAL_RESOURCE.findall(image.read_bytes()) == []
