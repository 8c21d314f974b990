from pydoc_data.topics import topics

paragraphs = (" ".join(each.split()) for text in topics.values() for each in text.split("\n\n"))
print(*dict.fromkeys(paragraphs), sep="\n")  # duplicates would leak held-out text
