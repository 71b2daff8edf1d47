"""The classes that programs call: `AsyncClient`, `Client` and their named values."""
