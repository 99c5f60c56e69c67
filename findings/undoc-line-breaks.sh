#!/usr/bin/env bash
# undoc 0.27.1: its Markdown joins the words on both sides of a line break in a DOCX paragraph.
#
# Expected: a break (Shift+Enter in Word) becomes a new line, or at least a space.
# Seen: the address "Flat 4", "12 Mill Road", "Leeds" becomes "Flat 412 Mill RoadLeeds". `to_text` keeps the breaks.
# Matters: addresses and signatures are written this way, and two numbers become a third. Set `preserve_line_breaks`.
. "$(dirname "$0")/lib.sh"

pips undoc==0.27.1 python-docx==1.2.0
python - <<'END'
import docx, undoc

document = docx.Document()
document.add_paragraph("Flat 4\n12 Mill Road\nLeeds")
document.save("letter.docx")
parsed = undoc.parse_file("letter.docx")
print(repr(parsed.to_markdown()), repr(parsed.to_text()))
assert parsed.to_markdown() == "Flat 412 Mill RoadLeeds"
assert parsed.to_text() == "Flat 4\n12 Mill Road\nLeeds"
END
