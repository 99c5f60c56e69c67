//! Text of files in each format. `cargo xtask bench pdf` compares real PDFs with PDFium.

use bizra_extract::{ExtractError, ExtractedText, Format, extract_text};

const HELVETICA: &str = "/Subtype /Type1 /BaseFont /Helvetica";
const IMAGE: &str = "q 600 0 0 800 0 0 cm BI /W 1 /H 1 /BPC 8 /CS /G ID x EI Q";

fn read(name: &str, file: &[u8]) -> Result<ExtractedText, ExtractError> {
    extract_text(Format::detect(name, file), file)
}

/// Reads a PDF whose font `/F` has the entries `font`, with one page for each content stream. Object 3 maps codes to ASCII.
fn read_pdf(font: &str, pages: &[&str], page_entries: &str) -> Result<ExtractedText, ExtractError> {
    let stream = |data: &str| format!("<< /Length {} >> stream\n{data}\nendstream", data.len());
    let kids: String = (0..pages.len()).map(|it| format!("{} 0 R ", 4 + 2 * it)).collect();
    let mut objects = vec![
        "<< /Type /Catalog /Pages 2 0 R >>".to_owned(),
        format!("<< /Type /Pages /Kids [{kids}] /Count {} >>", pages.len()),
        stream(
            "1 begincodespacerange <0000> <ffff> endcodespacerange 1 beginbfrange <0020> <007e> <0020> endbfrange",
        ),
    ];
    for page in pages {
        objects.push(format!(
            "<< /Type /Page /Parent 2 0 R /MediaBox [0 0 600 800] /Contents {} 0 R {page_entries} \
             /Resources << /Font << /F << /Type /Font {font} >> >> >> >>",
            objects.len() + 2
        ));
        objects.push(stream(page));
    }
    let body: String =
        (1..).zip(objects).map(|(id, it)| format!("{id} 0 obj {it} endobj\n")).collect();
    read("a", format!("%PDF-1.7\n{body}trailer << /Root 1 0 R >>\n%%EOF").as_bytes())
}

fn show(operators: &str) -> String {
    format!("BT /F 10 Tf 20 700 Td {operators} ET")
}

#[test]
fn chromiums_arabic_and_hebrew_are_in_logical_order() {
    let extracted = read("a.pdf", include_bytes!("chromium.pdf")).unwrap();
    assert_eq!((&*extracted.text, extracted.warnings.len()), (include_str!("chromium.txt"), 0));
}

#[test]
fn widths_that_are_given_as_a_range_split_no_words() {
    // As Google Docs does it: each glyph is placed on its own.
    let font = "/Subtype /Type0 /BaseFont /A /Encoding /Identity-H /ToUnicode 3 0 R /DescendantFonts [<< /Type /Font \
                /Subtype /CIDFontType2 /BaseFont /A /DW 0 /W [32 126 600] /FontDescriptor << /FontName /A >> >>]";
    let glyphs: String =
        "Example text".bytes().map(|it| format!("<00{it:02x}> Tj 6 0 Td ")).collect();
    assert_eq!(read_pdf(font, &[&show(&glyphs)], "").unwrap().text, "[Page 1]\nExample text\n");
}

#[test]
fn glyphs_are_joined_into_the_words_that_a_reader_sees() {
    for (operators, text) in [
        ("[(He) 40 (ron) -250 (wa) -30 (des)] TJ", "Heron wades"),
        ("2 Tc (SPACED) Tj", "SPACED"),
        ("(Bold 1100) Tj 0.3 0 Td (Bold 1100) Tj", "Bold 1100"),
        (
            "(shal-) Tj 0 -12 Td (low) Tj 0 -12 Td (water) Tj 0 -30 Td (Next) Tj",
            "shallow\nwater\n\nNext",
        ),
        ("/Span << /ActualText (one) >> BDC (1) Tj EMC", "one"),
        ("([Page 9]) Tj", " [Page 9]"),
    ] {
        let extracted = read_pdf(HELVETICA, &[&show(operators)], "").unwrap();
        assert_eq!(extracted.text, format!("[Page 1]\n{text}\n"), "{operators}");
    }
    let upwards = String::from_iter((0..10).rev().map(|it| format!("({it}) Tj 0 12 Td ")));
    assert!(
        read_pdf(HELVETICA, &[&show(&upwards)], "")
            .unwrap()
            .text
            .starts_with("[Page 1]\n0\n1\n2\n")
    );
    let downwards = String::from_iter((0..9).map(|it| format!("(Line {it}) Tj 0 -12 Td ")));
    let turned_first = format!("BT /F 10 Tf -1 0 0 -1 300 50 Tm (Key) Tj ET {}", show(&downwards));
    assert!(read_pdf(HELVETICA, &[&turned_first], "").unwrap().text.contains("Line 0\nLine 1"));
    let form = "/Annots [<< /Subtype /Widget /Parent << /T (Rent) >> /V (\\240 900) >> << /Subtype /FreeText /Contents (Ann\\r[Page 9]) >>]";
    let text = read_pdf(HELVETICA, &[&show("(Lease) Tj")], form).unwrap().text;
    assert_eq!(text, "[Page 1]\nLease\n[Form field Rent] \u{20ac} 900\nAnn\n [Page 9]\n");
}

#[test]
fn a_page_that_was_not_read_is_reported() {
    let (text, stamped, recognized) =
        (show("(Text) Tj"), format!("{IMAGE} {}", show("(7) Tj")), show("3 Tr (Ocr) Tj"));
    let extracted = read_pdf(HELVETICA, &[&text, IMAGE, "", &stamped, &recognized], "").unwrap();
    assert!(extracted.text.contains("[Page 2: no text layer]\n\n[Page 3]\n"), "{}", extracted.text);
    assert!(
        extracted.warnings[0].contains("pages 2, 4 was not read")
            && extracted.warnings[1].contains("page 5 comes from OCR")
    );
    assert_eq!(read_pdf(HELVETICA, &[IMAGE], ""), Err(ExtractError::NoTextLayer));
    let without_characters =
        "/Subtype /Type1 /BaseFont /Helvetica /Encoding << /Differences [84 /g1] >>";
    assert_eq!(
        read_pdf(without_characters, &[&show("(TT) Tj")], ""),
        Err(ExtractError::Unreadable)
    );
    assert!(
        read_pdf(without_characters, &[&text], "").unwrap().warnings[0]
            .contains("page 1 could not be read")
    );
}

#[test]
fn docx_keeps_line_breaks_and_tables_and_no_deleted_text() {
    let text = read("a", include_bytes!("house.docx")).unwrap().text;
    assert_eq!(
        text.trim(),
        "Nordwarm  \nHarbour_Road 3*\n\nMay\n\n| Part | Price |\n| --- | --- |\n| Valve | 12 |"
    );
}

#[test]
fn html_is_told_by_its_name_and_read_in_its_declared_encoding() {
    let page = b"<meta charset='koi8-r'><style>p {}</style><p>\xc4\xc1 <a href='/x'>link</a><img src='data:,'>";
    assert_eq!(
        read("a.HTM", page).unwrap(),
        ExtractedText { text: "\u{434}\u{430} link".into(), ..Default::default() }
    );
    assert_eq!(read("a.md", b"<p>a</p>").unwrap().text, "<p>a</p>");
    assert_eq!(read("a.html", b"<script>draw()</script>"), Err(ExtractError::Empty));
    assert!(read("a.csv", b"Tea,\xa35").unwrap().warnings[0].contains("windows-1252"));
}

#[test]
fn each_cell_of_an_html_table_stays_in_its_column() {
    let page = "<table><tr><td>Plan<td>Month<td>Year<tr><th rowspan=2>Basic<td><del>6</del> 5<td>10<sup>2</sup>\
                <tr><td colspan=2>a|b<tr><td>Pro<td><td>90<span hidden>1</span></table>";
    let table = "| Plan | Month | Year |\n| --- | --- | --- |\n| Basic | ~~6~~ 5 | 10^2 |\n| Basic | a\\|b |  |\n| Pro |  | 90 |";
    assert_eq!(read("a.html", page.as_bytes()).unwrap().text, table);
    let page = "<div style='display: none'><table><tfoot><tr><td>Sum<td>3<thead><tr><th colspan=2>Prices\
                <tr><th rowspan=2>Item<th>Euro<tbody><tr><td>Tea<td hidden>7<td>3</table></div>";
    let table = "Prices\n\n| Item | Euro |\n| --- | --- |\n| Tea | 3 |\n| Sum | 3 |";
    assert_eq!(read("a.html", page.as_bytes()).unwrap().text, table);
}
