"""Assembling the benchmark page from sections that may fail."""

from __future__ import annotations

from benchmarks import __main__ as page


def test_page_is_written_only_when_every_section_is_measured(tmp_path, monkeypatch) -> None:
    measured, broken, output = [], {"second"}, tmp_path / "page.md"

    def run_section(name, file):
        measured.append(name)
        if name not in broken:
            file.write_text(f"## {name}")

    monkeypatch.setattr(page, "SECTIONS", dict.fromkeys(["first", "second", "third"]))
    monkeypatch.setattr(page, "run_section", run_section)
    assert page.write_page(output, tmp_path / "saved") == ["second"]
    assert not output.exists()
    broken.clear()
    assert page.write_page(output, tmp_path / "saved") == []
    assert measured == ["first", "second", "third", "second"]
    assert output.read_text().endswith("## first\n\n## second\n\n## third\n")


def test_page_has_twelve_sections_without_diagnostic_columns(tmp_path, monkeypatch) -> None:
    text = "## Title\n\n| Rate | Slowest / fastest |\n| --- | ---: |\n| 7 | 0.5 |"
    monkeypatch.setattr(page, "run_section", lambda _, file: file.write_text(text))
    page.write_page(tmp_path / "page.md", tmp_path)
    assert (tmp_path / "page.md").read_text().count("\n## Title\n\n| Rate |\n| --- |\n| 7 |\n") == 12
