import numpy as np

from medvid.prediction.colours import palette
from medvid.prediction.drawing import overlay_prediction


def test_a_prediction_is_enlarged_to_the_image_and_outlined_in_the_colour_of_its_class():
    image, mask = np.zeros((16, 32, 3), np.uint8), np.zeros((4, 8), np.uint8)
    mask[1:3, 2:6] = 2
    drawn = overlay_prediction(image, mask, 3)
    assert np.array_equal(drawn.any(axis=2), np.kron(mask, np.ones((4, 4))) > 0)
    assert drawn[4, 8].tolist() == palette(3)[2].tolist()
    assert not image.any()
