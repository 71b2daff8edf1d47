"""The pure controller: an observation goes in, the desired state comes out."""
