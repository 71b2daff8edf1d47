"""The parsers of typed values and text files that all flags, settings and files share."""
