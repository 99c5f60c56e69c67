#!/usr/bin/env bash
# pdf-extract 0.12.1 (Rust): it splits words if a CID font gives its widths as a range.
#
# Expected: `/W [1 3 600]` and `/W [1 [600 600 600]]` mean the same (ISO 32000-1, 9.7.4.3), so both give "cab".
# Seen: "c a b" with the range, and "cab" with the list. PDFium reads "cab" from both.
# Matters: Google Docs writes ranges, and the broken words match no search. The call still succeeds.
. "$(dirname "$0")/lib.sh"

pips pypdf==7.4.2 pypdfium2==5.16.1
python - <<'END'
import io, pypdf, pypdfium2
from pypdf.generic import DecodedStreamObject, NameObject, read_object

for name, widths in [("range", "[1 3 600]"), ("list", "[1 [600 600 600]]")]:
    writer = pypdf.PdfWriter()

    def add(source):
        return writer._add_object(read_object(io.BytesIO(source.encode() + b" "), writer)).idnum

    def add_stream(data):
        stream = DecodedStreamObject()
        stream.set_data(data.encode())
        return writer._add_object(stream)

    letters = add_stream("""/CIDInit /ProcSet findresource begin 12 dict begin begincmap /CMapName /Letters def /CMapType 2 def
        1 begincodespacerange <0000> <FFFF> endcodespacerange 1 beginbfrange <0001> <0003> <0061> endbfrange
        endcmap CMapName currentdict /CMap defineresource pop end end""")
    descriptor = add("""<< /Type /FontDescriptor /FontName /Arial /Flags 32 /FontBBox [0 -200 1000 900] /ItalicAngle 0
        /Ascent 900 /Descent -200 /CapHeight 700 /StemV 80 >>""")
    glyphs = add(f"""<< /Type /Font /Subtype /CIDFontType2 /BaseFont /Arial /FontDescriptor {descriptor} 0 R /DW 0 /W {widths}
        /CIDSystemInfo << /Registry (Adobe) /Ordering (Identity) /Supplement 0 >> >>""")
    font = add(f"""<< /Type /Font /Subtype /Type0 /BaseFont /Arial /Encoding /Identity-H /DescendantFonts [{glyphs} 0 R]
        /ToUnicode {letters.idnum} 0 R >>""")
    page = writer.add_blank_page(200, 100)
    page[NameObject("/Resources")] = writer.get_object(add(f"<< /Font << /F {font} 0 R >> >>"))
    # Each glyph is placed where the one before ends: 600 thousandths of 10 points.
    page[NameObject("/Contents")] = add_stream("BT /F 10 Tf 20 50 Td <0003> Tj 6 0 Td <0001> Tj 6 0 Td <0002> Tj ET")
    writer.write(f"{name}.pdf")
    text = pypdfium2.PdfDocument(f"{name}.pdf")[0].get_textpage().get_text_range()
    print(f"PDFium, {name}: {text!r}")
    assert text == "cab"
END
rust 'pdf-extract = "=0.12.1"' <<'END'
fn main() {
    for (name, expected) in [("range", "c a b"), ("list", "cab")] {
        let text = pdf_extract::extract_text(format!("{name}.pdf")).unwrap();
        println!("pdf-extract, {name}: {:?}", text.trim());
        assert_eq!(text.trim(), expected);
    }
}
END
