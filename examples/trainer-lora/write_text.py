"""Write the Python language reference to text.txt, as a stand-in for your own text."""

from pathlib import Path
from pydoc_data.topics import topics

paragraphs = (" ".join(each.split()) for text in topics.values() for each in text.split("\n\n"))
distinct = dict.fromkeys(paragraphs)  # duplicates would leak held-out text
Path("text.txt").write_text("\n".join(distinct), "utf-8")
