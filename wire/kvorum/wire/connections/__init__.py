"""The calling end of the bulk protocol: authenticated connections and their pools."""
