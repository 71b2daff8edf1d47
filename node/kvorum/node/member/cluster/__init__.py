"""What a member knows of the other members and of the host nodes, and how it learns that."""
