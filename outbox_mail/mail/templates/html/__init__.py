"""Process rendered HTML: embed images, inline CSS and generate the text body."""
